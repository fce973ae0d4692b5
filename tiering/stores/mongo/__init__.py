"""MongoDB: `documents.py` works on one database, and `server/` on a whole server."""
