"""Record and lock read copies, which are temporary copies of cold data in the warm tier.

The records are in the table `tiering.rehydrated`, and `maintenance/rehydrate.py` creates the copies. A read copy is
never authoritative: its time range is still recorded as cold. Any change to that time range drops the copy in the same
transaction. The functions run in the caller's transaction.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Tier, Unit
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.units import read_units
from tiering.stores.postgres.connection import (
    execute,
    fetch,
    take_advisory_lock,
)


@dataclass(frozen=True, slots=True)
class CopyRecord:
    """A temporary copy of one cold time range in the warm tier, as recorded in `tiering.rehydrated`."""

    unit: Unit
    location: str
    row_count: int
    size_bytes: int
    made_at: datetime
    until: datetime

    @property
    def as_warm(self) -> UnitRecord:
        """This temporary copy as a record of a warm time range, so that queries can read it like any warm data."""
        return UnitRecord(self.unit, Tier.WARM, self.location, False, self.row_count, self.size_bytes)


def list_copies(connection: Connection, dataset: str, begin: datetime | None = None) -> list[CopyRecord]:
    """List the temporary warm copies of a dataset's cold data. With `begin`, list only the copy of that time range."""
    rows = fetch(
        connection,
        """SELECT begin_at, end_at, generation, location, row_count, size_bytes, made_at, until_at
           FROM tiering.rehydrated WHERE dataset = %(dataset)s
             AND (%(begin)s::timestamptz IS NULL OR begin_at = %(begin)s) ORDER BY begin_at""",
        {"dataset": dataset, "begin": begin},
    )
    return [CopyRecord(Unit(dataset, row[0], row[1], row[2]), *row[3:]) for row in rows]


def lock_copy(connection: Connection, dataset: str, begin: datetime) -> None:
    """Prevent others from creating or dropping the temporary warm copy of one time range until the transaction ends."""
    take_advisory_lock(connection, Lock.READ_COPY.format(dataset, begin.isoformat()))


def lock_copies(connection: Connection, dataset: str, *, shared: bool) -> None:
    """Lock a dataset's temporary warm copies of cold data until the transaction ends.

    Take the lock shared to create a copy, and exclusively to search for leftover copies.
    """
    take_advisory_lock(connection, Lock.READ_COPIES.format(dataset), shared=shared)


def pop_copy_record(connection: Connection, dataset: str, begin: datetime) -> list[CopyRecord]:
    """Delete and return the record of a time range's temporary warm copy. The caller must drop the data itself."""
    copies = list_copies(connection, dataset, begin)
    execute(connection, "DELETE FROM tiering.rehydrated WHERE dataset = %s AND begin_at = %s", (dataset, begin))
    return copies


def put_copy(connection: Connection, copy: CopyRecord) -> None:
    """Record a temporary warm copy of a cold time range in `tiering.rehydrated`."""
    execute(
        connection,
        """INSERT INTO tiering.rehydrated (dataset, begin_at, end_at, generation, location, row_count, size_bytes,
                                           made_at, until_at) VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s)""",
        (*astuple(copy.unit), copy.location, copy.row_count, copy.size_bytes, copy.made_at, copy.until),
    )


def extend_copy(connection: Connection, unit: Unit, until: datetime) -> datetime | None:
    """Keep the temporary warm copy of a cold time range at least until `until`, and return its new expiry time.

    Return None if this version of the time range has no such copy.
    """
    rows = fetch(
        connection,
        """UPDATE tiering.rehydrated SET until_at = greatest(until_at, %s)
           WHERE dataset = %s AND begin_at = %s AND generation = %s RETURNING until_at""",
        (until, unit.dataset, unit.begin, unit.generation),
    )
    return rows[0][0] if rows else None


def require_unit_unchanged(connection: Connection, record: UnitRecord) -> None:
    """Raise CommitConflict if a cold time range has changed, or another run has made a temporary warm copy of it.

    The caller must hold the lock from `lock_copy`. A move that changes the time range takes the same lock first.
    """
    unit = record.unit
    is_made = any(copy.unit == unit for copy in list_copies(connection, unit.dataset, unit.begin))
    if is_made or read_units(connection, unit.dataset, unit.begin) != [record]:
        raise errors.CommitConflict(
            "rehydrate",
            str(unit),
            "another run changed or copied this time range in the meantime",
            "Run the command again.",
        )


def read_copy_expiries(connection: Connection, dataset: str) -> dict[datetime, datetime]:
    """Return when each temporary warm copy of a dataset's cold data expires, keyed by the start of its time range."""
    return dict(fetch(connection, "SELECT begin_at, until_at FROM tiering.rehydrated WHERE dataset = %s", (dataset,)))


def recount_rehydrated(connection: Connection, location: str, removed_count: int) -> None:
    """Subtract deleted rows from the recorded row count of a temporary warm copy. Other tables are ignored."""
    execute(
        connection,
        "UPDATE tiering.rehydrated SET row_count = greatest(row_count - %s, 0) WHERE location = %s",
        (removed_count, location),
    )
