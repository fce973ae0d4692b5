"""Move rows between PostgreSQL and Arrow with binary COPY. Start with `read.py` and `write.py`."""

from __future__ import annotations

from tiering.stores.postgres.copy.libpq import open_copy_stream, prepare_session
from tiering.stores.postgres.copy.parallel import read_parallel
from tiering.stores.postgres.copy.read import ROWS_PER_BATCH, read_batches
from tiering.stores.postgres.copy.write import stream_table, write_rows

__all__ = [
    "ROWS_PER_BATCH",
    "open_copy_stream",
    "prepare_session",
    "stream_table",
    "read_batches",
    "read_parallel",
    "write_rows",
]
