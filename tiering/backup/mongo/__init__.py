"""MongoDB dumps, oplog archiving and point-in-time recovery. Start with `backups.py`."""
