"""Access to MongoDB. `documents.py` works with one database, and `server/` works with a whole server."""
