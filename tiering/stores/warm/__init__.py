"""Store the warm tier in PostgreSQL, as native partitions or TimescaleDB chunks. Start reading with `native.py`."""
