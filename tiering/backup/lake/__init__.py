"""Backups of the lake and files buckets. Start with `backups.py`."""
