"""The cold tier as Iceberg tables. Start with `tables.py`."""
