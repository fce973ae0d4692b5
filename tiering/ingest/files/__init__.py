"""Load CSV, Excel, JSON and Parquet files into the hot tier: `tiering load`.

Start with api.py. formats.py opens a file, reading.py infers how to parse it using the pure rules in plan/,
validate.py checks every row, and feed.py and staging.py write to PostgreSQL.
"""
