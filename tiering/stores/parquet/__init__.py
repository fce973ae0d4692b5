"""Sorted, deterministic Parquet files. Start with `file.py`."""
