"""Compressed, encrypted, write-once objects in the backup bucket. Start with `encrypted.py`."""
