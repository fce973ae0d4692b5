"""Write and read the cold tier's Parquet files, whose rows are sorted and whose bytes are reproducible.

Start reading with `file.py`.
"""
