"""Snapshots of the application data and the configuration. Start with `backups.py`."""
