"""Keep a record of each running delete, so that reads can refuse its rows until it has finished."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager

from psycopg2.extensions import connection as Connection

from tiering.model import Dataset
from tiering.model.time_settings import TimeSettings
from tiering.model.unfinished import TimeSpan, UnfinishedWork, WorkKind
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger.unfinished import close_work, open_work, read_open_work
from tiering.stores.opening import Stores


def _digest(number: int, identity: str) -> str:
    """Hash a delete's condition, salted with the delete's number. The plain text could identify a person."""
    return hashlib.sha256(f"{number} {identity}".encode(errors="surrogatepass")).hexdigest()


@contextmanager
def running_delete(
    stores: Stores, dataset: Dataset, number: int, identity: str, times: TimeSettings, span: TimeSpan
) -> Iterator[None]:
    """Record that a delete has begun, and hold a lock during the block that shows that it is still running.

    Do nothing if `identity`, the text of the delete's condition, is empty.
    """
    if not identity:
        yield
        return
    # Deletes of one dataset may run together, so each has a lock of its own. It comes first, or the new record would
    # look like that of a stopped delete.
    key = Lock.DELETE.format(number)
    with stores.warm.hold_session_lock(key, "delete from", dataset.name):
        work = UnfinishedWork(
            WorkKind.DELETE, dataset.name, number, digest=_digest(number, identity), times=times, span=span
        )
        with stores.warm.transaction("delete from", dataset.name) as connection:
            open_work(connection, work, key)
        yield


def close_deletes(connection: Connection, dataset: Dataset, identity: str) -> None:
    """Mark every unfinished delete with the condition `identity` as finished, since no matching row remains."""
    for work in find_open_deletes(connection, dataset, identity):
        close_work(connection, work)


def find_open_deletes(connection: Connection, dataset: Dataset, identity: str) -> list[UnfinishedWork]:
    """List the unfinished deletes with the condition `identity`, oldest first."""
    if not identity:
        return []
    deletes = [work for work in read_open_work(connection, [dataset.name]) if work.kind is WorkKind.DELETE]
    return [work for work in deletes if work.digest == _digest(work.number, identity)]
