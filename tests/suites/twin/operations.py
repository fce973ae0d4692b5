"""The operations of a history, as plain values whose `repr` is Python source.

Every operation is valid in every state. A `day` names a unit, a `slot` names a key within it, and a `seed` chooses the
values of a write or the arguments of a read. With `by_flow`, the Prefect flow runs instead of the command.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from tests.suites.history.operations import History as History

OLD_DAYS = (0, 1, 2, 3)
YOUNG_DAY = 30_000
"""A unit in the next century. It never moves, and the client takes it for young, whenever the test runs."""

DAYS = (*OLD_DAYS, YOUNG_DAY)
SYMBOLS = ("AA", "BB")
MARKETS = ("US", "HK", "CN")
TIMES_OF_DAY = (timedelta(0), timedelta(hours=12, seconds=1), timedelta(days=1, microseconds=-1))
SLOTS = range(12)


@dataclass(frozen=True)
class Table:
    """A table dataset.

    Attributes:
        key: the type of the column that completes the key, after symbol and time.
        types: of the other columns, as named in columns.py.
        is_extreme: some values are beyond Python's types, such as dates BC.
        layout: `partitions` or `rows` for an owner's table (existing.py).
        time: the kind of its time column, a key of `TIMES` there or in keys.py.
        on_delete: the action of its foreign key, if it has one.
        long_bytes: the size of a quarter of the `text`, `bytea` and `jsonb` values.
        settings: of its databases, as names in `SETTINGS` of world.py.
        has_subject: its symbols are people, who can be erased.
        has_move_when: the rows that `Reopen` has marked stay in the table.
        is_in_place: it has no warm tier, and every move out of the table exports its units in place if it can.
        lake: `s3`, or `directory` or `azure`, with which it has no S3 setting.
    """

    databases: int
    key: str
    types: tuple[str, ...]
    late: str = "replace"
    cold_rows: str = "error"
    is_extreme: bool = False
    layout: str = ""
    time: str = "timestamptz"
    on_delete: str = ""
    long_bytes: int = 0
    settings: tuple[str, ...] = ()
    has_subject: bool = False
    has_move_when: bool = False
    is_in_place: bool = False
    lake: str = "s3"


@dataclass(frozen=True)
class Collection:
    """A document dataset. `strength` is that of its default collation, if it has one."""

    databases: int
    time_format: str = "date"
    name: str = ""
    late: str = "accept"
    strength: int = 0
    has_move_when: bool = False
    lake: str = "s3"


@dataclass(frozen=True)
class Write:
    """Write one row per slot. `way` is a key of `WRITES` in tables.py or documents.py."""

    way: str
    day: int
    slots: tuple[int, ...]
    seed: int
    is_partial: bool = False


@dataclass(frozen=True)
class Reopen:
    """Write some rows of a day again, so that they wait for `move_when`. With `deletes`, delete one after a run."""

    day: int
    seed: int
    deletes: bool = False


@dataclass(frozen=True)
class Delete:
    """Delete some rows of the days up to `last`, with the `command` or the `client`."""

    way: str
    day: int
    last: int
    seed: int


@dataclass(frozen=True)
class UndoDelete:
    """Undo a deletion, if nothing but reads has followed it."""


@dataclass(frozen=True)
class Update:
    """Update some rows of the days up to `last`. One of `INTERRUPTIONS` in updates.py precedes its n-th `change`."""

    day: int
    last: int
    seed: int
    interruption: str = ""
    change: int = 0


@dataclass(frozen=True)
class UndoUpdate:
    """Undo the last update that stands, whatever was written since. It is first killed before its n-th `change`."""

    change: int = 0


@dataclass(frozen=True)
class Erase:
    """Erase the second symbol, which is not written again."""


@dataclass(frozen=True)
class Backup:
    """Copy the PostgreSQL databases."""


@dataclass(frozen=True)
class Restore:
    """Return to that copy, and reconcile."""


@dataclass(frozen=True)
class Alter:
    """Change a column: `add`, `add default`, `rename`, `drop` or `widen`."""

    change: str
    seed: int


@dataclass(frozen=True)
class Migrate:
    """Change values, and apply the remedy that the product names. `change` is a key of `MIGRATIONS`."""

    change: str
    seed: int


@dataclass(frozen=True)
class DropTable:
    """Drop an owner's table, create an empty one, and give `answer` to the question about the moved rows.

    With `stays_dropped`, those rows are first read, deleted from, discarded and brought back without a table.
    """

    stays_dropped: bool
    answer: str
    seed: int


@dataclass(frozen=True)
class Reimport:
    """Upsert all rows of a day by their natural key, merge, and upsert them again."""

    day: int
    seed: int


@dataclass(frozen=True)
class DeleteReferenced:
    """Delete a row that an owner's table refers to. If moved rows do, that fails until they are back."""

    market: str


@dataclass(frozen=True)
class Move:
    """Run a transition at a time when the units up to `day` are due."""

    transition: str
    day: int
    by_flow: bool = False


@dataclass(frozen=True)
class Compact:
    by_flow: bool = False


@dataclass(frozen=True)
class Rehydrate:
    day: int
    by_flow: bool = False


@dataclass(frozen=True)
class Untier:
    """Return a unit to the hot tier, and allow it to move again."""

    day: int


@dataclass(frozen=True)
class UntierAll:
    """Return all units, and compare the application's table or collection with the twin."""


@dataclass(frozen=True)
class Sweep:
    by_flow: bool = False


@dataclass(frozen=True)
class Read:
    """Compare one read of the days up to `last`. `reader` is a key of `READERS` in the module of the reads."""

    reader: str
    day: int
    last: int
    seed: int
