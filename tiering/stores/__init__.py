"""Shared code for accessing PostgreSQL, MongoDB, Redis and S3, and for converting their data formats.

Start with `opening.py`, which creates the clients from the settings. The main subpackages are:

- `postgres/`, `mongo/`, `redis/` and `objects/` (S3) wrap the drivers and translate their errors.
- `ledger/` manages Tiering's metadata tables, `warm/` the warm tier's tables, and `lake/` the Iceberg tables on S3.
- `arrow/`, `bson/` and `parquet/` encode and decode data.
- `native/` has helpers for the encoding functions that are compiled with Numba.
"""
