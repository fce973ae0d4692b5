"""The storage layer of backups: compressed, encrypted, write-once objects in a bucket. Start with `encrypted.py`."""
