"""A unit's Parquet object (lake_file.py), its storage class, and its restore from deep archive."""
