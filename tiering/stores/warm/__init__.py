"""The warm tier on native partitions or TimescaleDB. Start with `native.py`."""
