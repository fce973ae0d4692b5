"""Migration state in the table `tiering.adopted`: the watermarks of each source, and the switchover."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from tiering.errors import PermanentError
from tiering.ingest.platform.stores.mongo import Watermark
from tiering.originals import store
from tiering.originals.stores.ledger import ALL, put_value, read_value
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import execute

SUBJECT = "the platform's database"

exclusive = store.writing
"""The migration lock, which admits one writer at a time."""


@dataclass(frozen=True, slots=True)
class CutoverRecord:
    """The time of the switchover, the digest of each source collection, and each dataset's rows with later dates."""

    at: datetime
    digests: Mapping[str, str]
    ahead: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class FollowProgress:
    """The progress of following a source.

    Attributes:
        marks: collection → database → watermark.
    """

    rounds: int = 0
    marks: Mapping[str, Mapping[str, Watermark]] = field(default_factory=dict)


@contextmanager
def writing(stores: Stores) -> Iterator[None]:
    """Hold the migration lock, and refuse to write after the switchover.

    Raises:
        LeaseHeld: another process holds the lock.
        PermanentError: the switchover is done.
    """
    with exclusive(stores):
        if done := switched(stores):
            hint = "The datasets are now newer than the platform. `tiering adopt back` undoes the switchover."
            raise PermanentError("adopt", SUBJECT, f"already switched over at {done.at.isoformat()}", hint)
        yield


def switched(stores: Stores) -> CutoverRecord | None:
    """Return the switchover, or None if there has been none."""
    found = read_value(stores, ALL, "switched")
    return (
        CutoverRecord(datetime.fromisoformat(found["at"]), found["digests"], found.get("ahead", {})) if found else None
    )


def put_switched(stores: Stores, done: CutoverRecord) -> None:
    """Record the switchover."""
    put_value(
        stores, ALL, "switched", {"at": done.at.isoformat(), "digests": dict(done.digests), "ahead": dict(done.ahead)}
    )


def forget_switched(stores: Stores) -> None:
    """Delete the record of the switchover."""
    with stores.warm.transaction("record", SUBJECT) as connection:
        execute(connection, "DELETE FROM tiering.adopted WHERE platform = %s AND name = 'switched'", (ALL,))


def followed(stores: Stores, address: str) -> FollowProgress:
    """Return the progress of following a source."""
    found = read_value(stores, address, "followed")
    if not found:
        return FollowProgress()
    marks = {
        collection: {database: Watermark.from_plain(mark) for database, mark in those.items()}
        for collection, those in found["marks"].items()
    }
    return FollowProgress(found["rounds"], marks)


def put_followed(stores: Stores, address: str, state: FollowProgress) -> None:
    """Record the progress of following a source."""
    marks = {
        collection: {database: mark.as_plain() for database, mark in those.items()}
        for collection, those in state.marks.items()
    }
    put_value(stores, address, "followed", {"rounds": state.rounds, "marks": marks})


def wrong_positions(stores: Stores, rows: Iterable[tuple[Any, ...]], *, removes: bool) -> int:
    """Count or delete the positions with these users, symbols and times of opening."""
    statement = f"{'DELETE' if removes else 'SELECT'} FROM hot.positions WHERE (user_id, symbol, opened_at) = %s"
    with stores.hot.transaction("correct", "positions") as connection:
        return sum(execute(connection, statement, (row,)) for row in rows)
