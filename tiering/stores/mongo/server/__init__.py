"""Access to a whole MongoDB server, for backups and replication. Start with `connection.py`."""
