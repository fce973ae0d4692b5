"""Backups of the S3 buckets that hold the moved rows (the lake) and the application's files. See `backups.py`."""
