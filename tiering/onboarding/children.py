"""Find the child tables whose rows can be moved together with their parent rows, such as `order_items`.

`tiering init` uses this to draft a policy. The database is only read.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from tiering.model import TimeFormat
from tiering.onboarding.plan.request import DraftRequest
from tiering.onboarding.plan.time_columns import TimeColumn, is_written_later, rank_time_columns
from tiering.onboarding.stores.reflection import DatabaseReflection, TableReference
from tiering.stores.postgres.rows.catalog import ForeignKey, referencing_keys

CHAIN_LENGTH_MIN = 8
"""The length from which a chain of rows that refer to each other counts as long.

It is chosen to exceed the usual depth of replies in a discussion thread.
"""


@dataclass(frozen=True, slots=True)
class ReferringTable:
    """A table with a foreign key to the table `parent`.

    Its rows can be moved together with their parent rows, unless `objection` gives a reason why not.
    """

    name: str
    parent: str
    objection: str | None
    is_empty: bool = False


def find_referring_tables(
    database: DatabaseReflection,
    root: str,
    time: TimeColumn,
    independent_tables: Collection[str],
    request: DraftRequest,
) -> Iterator[ReferringTable]:
    """Yield each table that has a foreign key to `root` or to one of its child tables.

    Each table is yielded once, and parents come before their children.
    """
    paths: dict[str, list[TableReference]] = {root: []}
    parents = [root]
    rejected = dict[str, ReferringTable]()
    for parent in parents:
        for name in dict.fromkeys(key.table for key in referencing_keys(database.connection, parent)):
            if name in paths or name not in database.tables:
                continue
            references = [key for key in database.read_keys(name).references if key.parent == parent]
            if not references:  # it refers to one partition
                continue
            path = [max(references, key=lambda key: (key.is_owning, key.is_required)), *paths[parent]]
            is_empty = database.is_empty(name)
            if not database.tables[name].accepted_names.isdisjoint(request.children):
                objection = None
            elif name in independent_tables or database.partition_column(name):
                objection = "it has a time column of its own"
            else:
                objection = _find_objection(database, name, path, time, is_empty=is_empty)
            if objection:
                rejected.setdefault(name, ReferringTable(name, parent, objection))
            else:
                paths[name] = path
                parents.append(name)
                yield ReferringTable(name, parent, None, is_empty)
    yield from (table for name, table in rejected.items() if name not in paths)


def find_chains(database: DatabaseReflection, table: str, time: TimeColumn) -> Iterator[ForeignKey]:
    """Yield the self-referencing foreign keys that link most of a table's rows into long chains.

    An example is a `previous_version_id` column.
    """
    for key in referencing_keys(database.connection, table):
        for reference in database.read_keys(table).references:
            if key.table == reference.parent == table and list(key.columns) == reference.columns:
                longer = [reference] * CHAIN_LENGTH_MIN
                shorter = [reference]
                time_pairs = database.sample_time_pairs(table, (longer, time), (shorter, time))
                if 2 * sum(far != near for far, near in time_pairs) > len(time.seconds):
                    yield key


def _find_objection(
    database: DatabaseReflection, table: str, path: Sequence[TableReference], root_time: TimeColumn, *, is_empty: bool
) -> str | None:
    """Return why a table's rows cannot be moved together with their parent rows, or None if they can.

    `path` is the chain of foreign keys from `table` to the topmost parent table. The main concern is that the table's
    rows may be newer than the parent rows, or may have to outlive them.
    """
    reference = path[0]
    root = path[-1].parent
    if not reference.is_owning:
        action = f"ON DELETE {reference.on_delete}" if reference.on_delete.startswith("SET") else "optional"
        return f"its foreign key is {action}, so its rows can outlive those that they refer to"
    for other in database.read_keys(table).references:
        if other.is_required and other.on_delete == "CASCADE" and not reference.is_required:
            return f"its rows belong to those of {other.parent}"
    if is_empty:
        return None
    for time_path, time in _age_sources(database, table, reference.parent):
        if time.format is TimeFormat.SNOWFLAKE and root_time.format is not TimeFormat.SNOWFLAKE:
            continue  # its epoch is a guess
        time_pairs = database.sample_time_pairs(table, (time_path, time), (path, root_time))
        if is_written_later(time_pairs):
            return f"its rows are written long after those of {root}, so recent rows would be moved"
        if not time_pairs and reference.on_delete != "CASCADE":
            return f"no sampled row shows that its rows are as old as those of {root}"
    return None


def _age_sources(
    database: DatabaseReflection, table: str, parent: str
) -> Iterator[tuple[list[TableReference], TimeColumn]]:
    """Yield (foreign key path, time column) pairs from which the age of a table's rows can be estimated.

    The table's own time column is used if it has one. Otherwise the time columns of the tables that it refers to, other
    than `parent`, are used, because a row cannot be older than a row that it refers to.
    """
    if times := rank_time_columns(database.time_columns(table)):
        yield [], times[0]
        return
    for reference in database.read_keys(table).references:
        if reference.is_owning and reference.parent != parent and database.is_readable(reference.parent):
            times = rank_time_columns(database.time_columns(reference.parent))
            if times and not times[0].means_update:
                yield [reference], times[0]
