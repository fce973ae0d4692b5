"""Archive PostgreSQL's WAL in the backup repository. `stream.py` writes the archive, and `archive.py` reads it."""
