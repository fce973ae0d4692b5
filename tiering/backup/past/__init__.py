"""View the backup repository as it was at an earlier time, for disaster recovery tests. Start with `vault.py`."""
