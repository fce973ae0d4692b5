"""Manage the Iceberg tables that list the cold tier's Parquet files on S3. Start reading with `tables.py`."""
