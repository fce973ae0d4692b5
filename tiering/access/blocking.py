"""Thread pools in which the asynchronous client runs blocking work: reading and writing Parquet files on S3.

The threads are needed because the packages `query` and `lifecycle`, which do that work, are synchronous.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

from tiering import errors
from tiering.access import extras
from tiering.access.forks import delay_forks
from tiering.access.threads import ExitSafeExecutor
from tiering.model import Policies
from tiering.settings import Settings

if TYPE_CHECKING:
    from tiering.stores import opening
    from tiering.stores.opening import Stores
else:
    opening = extras.COLD.module("tiering.stores.opening")


READS = 2
WRITES = 1
"""The number of threads per client for archival writes; READS is that for reads from the cold tier.

Each thread can use a core and 0.5 GB. The pools are separate so that reads never wait for writes.
"""

TRANSFERS = 4
"""The number of threads for file uploads and downloads, so that a long download delays no read from S3."""

Wait = Callable[[Coroutine[Any, Any, Any]], Any]
"""A function that runs a coroutine in the client's event loop and returns its result.

It lets a worker thread use the asynchronous database drivers.
"""


class StoreThreads:
    """Runs one client's blocking work, such as reading Parquet files from S3, in thread pools.

    The threads share one set of store connections, which is opened on first use.
    """

    def __init__(self, settings: Settings, policies: Policies) -> None:
        self._settings = settings
        self._policies = policies
        self._reads = ExitSafeExecutor(READS, thread_name_prefix="cold-read")
        self._writes = ExitSafeExecutor(WRITES, thread_name_prefix="cold-write")
        self._transfers = ExitSafeExecutor(TRANSFERS, thread_name_prefix="file-transfer")
        self._opening = threading.Lock()
        self._stack = contextlib.ExitStack()
        self._stores: Stores | None = None
        self._reading_threads: set[int] = set()

    @property
    def can_read_now(self) -> bool:
        """Whether S3 is configured and a read thread is free, so that `read` would start at once."""
        return self.can_open_stores and len(self._reading_threads) < READS

    @property
    def can_open_stores(self) -> bool:
        """Whether the packages for reading the cold tier are installed, and the address of the lake is set."""
        return extras.COLD.is_installed and self._settings.has_lake

    def require_stores(self) -> None:
        """Raise SettingsError if the client was opened without an object store."""
        if not self._settings.has_lake:
            hint = (
                "Set TIERING_LAKE, or TIERING_S3_URL and the S3 keys, to the same values as on Tiering's workers, and "
                "restart the application."
            )
            raise errors.SettingsError(
                "read settings",
                "TIERING_S3_URL",
                "the variable is not set, and this call needs the moved data on S3",
                hint,
            )

    async def read[Result](self, action: Callable[[Stores, Wait], Result]) -> Result:
        """Run `action` in a thread. It keeps running if the caller is cancelled."""

        def run(wait: Wait) -> Result:
            self._reading_threads.add(threading.get_ident())
            try:
                return action(self._ensure_stores(), wait)
            finally:
                self._reading_threads.discard(threading.get_ident())

        return await self.convert(run, self._reads)

    async def convert[Result](
        self, action: Callable[[Wait], Result], threads: ThreadPoolExecutor | None = None
    ) -> Result:
        """Run `action` in a thread, without opening the synchronous connections to the databases and S3.

        By default this uses the event loop's own thread pool, so `action` does not queue behind reads from the cold
        tier.
        """
        loop = asyncio.get_running_loop()

        def wait(coroutine: Coroutine[Any, Any, Any]) -> Any:
            future = asyncio.run_coroutine_threadsafe(coroutine, loop)
            while not concurrent.futures.wait([future], timeout=1).done:
                if not loop.is_running():  # otherwise the thread would keep the interpreter from exiting
                    raise errors.StoreUnavailable(
                        "read",
                        "the lake",
                        "the client's event loop has stopped",
                        "Keep the event loop running until all reads have finished.",
                    )
            return future.result()

        return await loop.run_in_executor(threads, action, wait)

    async def write[Result](self, action: Callable[[Stores], Result]) -> Result:
        """Run `action` in a thread, after earlier writes. It keeps running if the caller is cancelled."""
        return await asyncio.get_running_loop().run_in_executor(self._writes, lambda: action(self._ensure_stores()))

    async def transfer[Result](self, action: Callable[[Stores], Result]) -> Result:
        """Run an operation on files in a thread. It keeps running if the caller is cancelled."""
        return await asyncio.get_running_loop().run_in_executor(self._transfers, lambda: action(self._ensure_stores()))

    def _ensure_stores(self) -> Stores:
        self.require_stores()
        with self._opening, delay_forks():
            if self._stores is None:
                # An application must not migrate the ledger: that would lock out workers that are not upgraded yet.
                stores = opening.open_stores(self._settings, self._policies, migrates=False)
                self._stores = self._stack.enter_context(stores)
            return self._stores

    def close(self) -> None:
        """Wait for running work and close the stores."""
        pools = (self._reads, self._writes, self._transfers)
        for threads in pools:  # cancel queued work in all pools before waiting for any
            threads.shutdown(wait=False, cancel_futures=True)
        for threads in pools:
            threads.shutdown()
        self._stack.close()
