"""Redis RDB and AOF backups. Start with `backups.py`."""
