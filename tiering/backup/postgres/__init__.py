"""PostgreSQL base backups, WAL archiving and point-in-time recovery. Start with `backups.py`."""
