"""Back up and restore the application's data directory and the configuration files. Start with `backups.py`."""
