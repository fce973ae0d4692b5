"""The WAL archive. `stream.py` writes it, and `archive.py` reads it."""
