"""Read and write the state of the migration from TradingAgents-CN, in the table `tiering.adopted`.

The state covers the source databases, how far each has been copied, and the switchover to Tiering.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from datetime import datetime
from typing import Any

from tiering.errors import PermanentError
from tiering.lifecycle import Operation, begin_operation
from tiering.model import TimeFormat
from tiering.stores.ledger.adopted import delete_adopted_value
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute
from tiering.tradingagents.adoption.plan.databases import DatabaseRole, DatabaseRoles
from tiering.tradingagents.adoption.plan.layouts import LayoutRecord
from tiering.tradingagents.adoption.stores.mongo import Watermark
from tiering.tradingagents.adoption.stores.newest import InsertionMark
from tiering.tradingagents.originals.plan import CollectionLayout
from tiering.tradingagents.originals.stores.ledger import ALL, put_value, read_value

SUBJECT = "the platform's database"


@dataclass(frozen=True, slots=True)
class CutoverRecord:
    """The record of the switchover from TradingAgents-CN's own database to Tiering.

    Attributes:
        at: The time of the switchover.
        digests: The hash of each source collection at that time.
        ahead: For each dataset, the number of rows that already had a timestamp of `at` or later.
    """

    at: datetime
    digests: Mapping[str, str]
    ahead: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class FollowProgress:
    """How far the incremental copy of a TradingAgents-CN server has got.

    Attributes:
        marks: The read position of each collection, keyed by collection and then by database.
        insertions: The read position of each `database.collection` whose changes are found by insertion order.
    """

    rounds: int = 0
    marks: Mapping[str, Mapping[str, Watermark]] = field(default_factory=dict)
    insertions: Mapping[str, InsertionMark] = field(default_factory=dict)


@contextmanager
def lock_for_writing(stores: Stores) -> Iterator[None]:
    """Hold the lock that lets only one process copy from TradingAgents-CN at a time.

    Raises:
        LeaseHeld: Another process holds the lock.
        PermanentError: The switchover to Tiering is already done, so nothing may be copied any more.
    """
    with begin_operation(stores, Operation.ADOPT):
        if cutover := read_cutover(stores):
            hint = (
                "Tiering's datasets are now newer than the TradingAgents-CN database. To undo the switchover, "
                "run `tiering adopt back PLATFORM`. The next copy then overwrites the rows that were changed in "
                "Tiering with the values from TradingAgents-CN."
            )
            raise PermanentError(
                "adopt", SUBJECT, f"you have already switched over to Tiering, at {cutover.at.isoformat()}", hint
            )
        yield


def is_installed(stores: Stores) -> bool:
    """Return whether the table of the migration's state exists."""
    with stores.warm.transaction("inspect", "the ledger", read_only=True) as connection:
        return partitions.relation_exists(connection, "tiering.adopted")


def read_cutover(stores: Stores) -> CutoverRecord | None:
    """Return the record of the switchover from TradingAgents-CN to Tiering, or None if there has been none."""
    record = read_value(stores, ALL, "switched")
    return (
        CutoverRecord(datetime.fromisoformat(record["at"]), record["digests"], record.get("ahead", {}))
        if record
        else None
    )


def put_cutover(stores: Stores, cutover: CutoverRecord) -> None:
    """Record the switchover from TradingAgents-CN to Tiering in the metadata database."""
    put_value(
        stores,
        ALL,
        "switched",
        {"at": cutover.at.isoformat(), "digests": dict(cutover.digests), "ahead": dict(cutover.ahead)},
    )


def delete_cutover(stores: Stores) -> None:
    """Delete the record of the switchover from TradingAgents-CN to Tiering, so that copying can resume."""
    with stores.warm.transaction("record", SUBJECT) as connection:
        delete_adopted_value(connection, ALL, "switched")


def read_progress(stores: Stores, address: str) -> FollowProgress:
    """Return how far the incremental copy of the TradingAgents-CN server at `address` has got."""
    record = read_value(stores, address, "followed")
    if not record:
        return FollowProgress()
    marks = {}
    for collection, by_database in record["marks"].items():
        marks[collection] = {database: Watermark.from_plain(mark) for database, mark in by_database.items()}
    insertions = {name: InsertionMark(**mark) for name, mark in record.get("insertions", {}).items()}
    return FollowProgress(record["rounds"], marks, insertions)


def put_progress(stores: Stores, address: str, state: FollowProgress) -> None:
    """Record how far the incremental copy of the TradingAgents-CN server at `address` has got."""
    marks = {}
    for collection, by_database in state.marks.items():
        marks[collection] = {database: mark.as_plain() for database, mark in by_database.items()}
    insertions = {name: asdict(mark) for name, mark in state.insertions.items()}
    put_value(stores, address, "followed", {"rounds": state.rounds, "marks": marks, "insertions": insertions})


def read_layouts(stores: Stores) -> dict[str, LayoutRecord]:
    """Return the storage settings that the last complete copy recorded for each `database.collection`."""
    records = {}
    for namespace, record in (read_value(stores, ALL, "layouts") or {}).items():
        fields = record["layout"]
        fields |= {"keys": tuple(fields["keys"]), "subjects": tuple(fields["subjects"])}
        fields["time_format"] = fields["time_format"] and TimeFormat(fields["time_format"])
        records[namespace] = LayoutRecord(**record | {"layout": CollectionLayout(**fields)})
    return records


def put_layouts(stores: Stores, records: Mapping[str, LayoutRecord]) -> None:
    """Record the storage settings of each TradingAgents-CN collection, after a complete copy."""
    put_value(stores, ALL, "layouts", {namespace: asdict(record) for namespace, record in records.items()})


def read_roles(stores: Stores) -> DatabaseRoles | None:
    """Return the recorded role (live, former and so on) of each TradingAgents-CN database, or None if unrecorded."""
    record = read_value(stores, ALL, "databases")
    if not record:
        return None
    roles = {name: DatabaseRole(role) for name, role in record["roles"].items()}
    return DatabaseRoles(roles, tuple(record["kept"]), record["newest_ids"], record["is_chosen"])


def put_roles(stores: Stores, roles: DatabaseRoles) -> None:
    """Record the role (live, former and so on) of each TradingAgents-CN database, after a complete copy."""
    put_value(stores, ALL, "databases", asdict(roles))


def wrong_positions(stores: Stores, rows: Iterable[tuple[Any, ...]], *, removes: bool) -> int:
    """Count the positions that match these (user, symbol, opening time) tuples. With `removes`, delete them."""
    statement = f"{'DELETE' if removes else 'SELECT'} FROM hot.positions WHERE (user_id, symbol, opened_at) = %s"
    with stores.hot.transaction("correct", "positions") as connection:
        return sum(execute(connection, statement, (row,)) for row in rows)
