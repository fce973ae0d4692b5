"""Pool the DuckDB instances with which the lake service reads Parquet files on S3 for PostgreSQL.

Opening a new instance would take longer than a small query does. An instance's file cache is emptied when it returns to
the pool.
"""

from __future__ import annotations

import threading
from contextlib import ExitStack, suppress

from tiering import errors
from tiering.query import forget_lake_files, open_engine
from tiering.stores.opening import Stores

# The cache of metadata cannot be emptied, and a footer has values of rows that may be erased.
_SETTINGS = """SET GLOBAL TimeZone = 'UTC'; SET GLOBAL validate_external_file_cache = 'NO_VALIDATION';
    SET parquet_metadata_cache = false"""


class Engine:
    """A DuckDB instance."""

    def __init__(self, stores: Stores, memory_bytes: int) -> None:
        self.has_failed = False
        with ExitStack() as cleanup:
            self.connection = cleanup.enter_context(open_engine(stores, f"{memory_bytes}B", threads=1))
            self.connection.execute(_SETTINGS)
            self.close = cleanup.pop_all().close


class EnginePool:
    """A pool of idle DuckDB engines.

    Each reader uses one engine at a time, so there are never more engines than reader slots.
    """

    def __init__(self, memory_bytes: int) -> None:
        self._memory_bytes = memory_bytes
        self._idle: list[Engine] = []
        self._is_closed = False
        self._lock = threading.Lock()

    def take(self, stores: Stores) -> Engine:
        """Return an idle engine, or else open a new one."""
        with self._lock:
            if self._idle:
                return self._idle.pop()
        return Engine(stores, self._memory_bytes)

    def give_back(self, engine: Engine) -> None:
        """Return an engine to the pool with its file cache emptied, or close it if it cannot be reused."""
        with self._lock, suppress(errors.TieringError):
            if not (engine.has_failed or self._is_closed):
                forget_lake_files(engine.connection)
                self._idle.append(engine)
                return
        engine.close()

    def close(self) -> None:
        """Close the idle engines now, and the others when they are given back."""
        with self._lock:
            self._is_closed = True
            while self._idle:
                self._idle.pop().close()
