"""Logical backups with pg_dump, for servers that allow no physical ones. Start with `backups.py`."""
