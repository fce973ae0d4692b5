"""Drivers and codecs that several features share.

`opening.py` opens the stores from the settings; read it first. `postgres/`, `mongo/`, `redis/` and `objects/` wrap the
drivers and map their errors. `ledger/`, `warm/` and `lake/` hold the lifecycle's state and tiers. `arrow/`, `bson/` and
`parquet/` are codecs, and `native/` supports their numba kernels.
"""
