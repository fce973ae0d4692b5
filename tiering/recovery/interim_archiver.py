"""Temporarily archive a recovered server's WAL until its first backup, while the regular archiver is stopped."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from pydantic import SecretStr

from tiering import errors
from tiering.backup import SLOT, Catalogue, WalReceiver, WalServer
from tiering.process.waiting import wait_while

log = logging.getLogger(__name__)

START_SECONDS_MAX = 30.0
RELEASE_SECONDS_MAX = 10.0
POLL_SECONDS = 0.1


@contextmanager
def archiving_wal(catalogue: Catalogue, url: SecretStr, source: str, problems: list[str]) -> Iterator[None]:
    """Archive a PostgreSQL server's WAL while the `with` block runs, unless an archiver is already running.

    Without archiving, the checkpoint of the next backup would remove the start of the server's new timeline before that
    WAL is archived. Error messages are appended to `problems`.
    """
    server = WalServer(url)
    slot = server.slot(SLOT)
    if slot and slot.is_active:
        yield
        return

    stop = threading.Event()
    receiver = WalReceiver(catalogue, url, source, report=log.info)
    with ThreadPoolExecutor(1, "wal") as pool:
        future = pool.submit(receiver.run, stop)
        try:
            wait_while(lambda: not (receiver.progress.stored or future.done()), START_SECONDS_MAX, POLL_SECONDS)
            yield
        finally:
            stop.set()
            try:
                future.result()
            except errors.TieringError as exc:
                problems.append(str(exc))
            if slot is None:
                # The owner may archive through another slot or archive_command, and an unused slot fills the disk.
                _drop_unused_slot(server)


def _drop_unused_slot(server: WalServer) -> None:
    def is_in_use() -> bool:
        slot = server.slot(SLOT)
        return slot is not None and slot.is_active

    try:
        if not wait_while(is_in_use, RELEASE_SECONDS_MAX, POLL_SECONDS):
            server.drop_slot(SLOT)
    except errors.TieringError as exc:
        log.warning("the replication slot %s retains WAL until `tiering stream postgresql` runs: %s", SLOT, exc)
