"""Write, read and compact the index of moved keys. Functions that take a connection run in the caller's transaction."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import count

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset, Unit
from tiering.model.moved_keys import KeyRun, KeySet
from tiering.stores.postgres.connection import execute, fetch, fetch_value, identifier
from tiering.stores.postgres.partitions import regclass

AGE = sql.SQL('age(xmin) AS "tiering age"')
"""A select item that `KeyRecorder.record` needs beside the rows' own columns."""

_WRAPPED_AGE = -10_000_000
"""A lower age means that the row is frozen, and that its `xmin` has wrapped around."""


@dataclass(frozen=True, slots=True)
class KeyRecorder:
    """Builds the SQL that adds the keys of one time range's rows to the index.

    Attributes:
        version: The last change of the time range's moved rows, from `read_key_versions`.
        guards: The numbers of the guarded constraints.
        keys: SQL for an array with a row's key for each guard.
        columns: The columns that `keys` reads.
    """

    unit: Unit
    version: str
    guards: list[int]
    keys: sql.Composable
    columns: frozenset[str]

    def record(self, *, has_age: bool = True, keys: sql.Composable | None = None) -> sql.Composed:
        """Return an aggregate that records the rows which the statement takes from the application's table."""
        age = 'coalesce(min("tiering age") FILTER (WHERE "tiering age" > {}), 2e9::int)' if has_age else "2e9::int"
        return self._note(
            sql.SQL("count(*), {}, array_agg({})").format(
                sql.SQL(age).format(sql.Literal(_WRAPPED_AGE)), keys or self.keys
            )
        )

    def record_pending(self, connection: Connection) -> None:
        """Record that rows have left for a sealed table, in which the guards look until `finish_pending`."""
        execute(connection, sql.SQL("SELECT {}").format(self._note(sql.SQL("NULL, NULL, NULL"))))

    def add(self, connection: Connection, set_id: int, rows: sql.Composable) -> int:
        """Add the keys of a relation's rows to a set, and return the number of rows."""
        statement = sql.SQL("SELECT count(*), tiering.add_keys({}, {}, array_agg({})) FROM {}")
        values = sql.Literal(set_id), sql.Literal(self.guards)
        return int(fetch_value(connection, statement.format(*values, self.keys, rows)))

    def count_missing(self, connection: Connection, set_id: int, rows: sql.Composable) -> int:
        """Count the keys of a relation's rows that a set lacks."""
        statement = sql.SQL(
            """SELECT count(*) FROM (
                   SELECT DISTINCT guard, key FROM (SELECT {} FROM {}) r (keys), unnest({}, keys) u (guard, key)
                   WHERE key IS NOT NULL) wanted
               WHERE NOT EXISTS (SELECT FROM tiering.find_key(guard, key) WHERE id = {} OFFSET 0)"""
        )
        select = statement.format(self.keys, rows, sql.Literal(self.guards), sql.Literal(set_id))
        return int(fetch_value(connection, select))

    def _note(self, rows: sql.Composable) -> sql.Composed:
        values = self.unit.dataset, self.unit.begin, self.unit.end, self.version, self.guards
        return sql.SQL("tiering.note_moved_rows({}, {})").format(sql.SQL(", ").join(map(sql.Literal, values)), rows)


def clock_name(dataset: str, event: str) -> str:
    """Return the name of one of a dataset's sequences, as `tiering.key_clock` finds it."""
    return f"tiering.moved_{dataset} {event}"


def has_guards(connection: Connection, dataset: str) -> bool:
    """Return whether a dataset has guards, and whether this role may read their index."""
    statement = """SELECT FROM pg_class c JOIN pg_class blocks USING (relnamespace)
                   WHERE (relnamespace, c.relname, blocks.relname) = (to_regnamespace('tiering'), %s, 'key_block')
                     AND has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(blocks.oid, 'SELECT')"""
    return bool(fetch(connection, statement, (clock_name(dataset, "taken").partition(".")[2],)))


def read_recorder(connection: Connection, dataset: Dataset, unit: Unit, version: str) -> KeyRecorder | None:
    """Describe how the keys of a guarded table are computed with its present columns. Return None if it has none."""
    statement = """SELECT DISTINCT ON (guard) guard, own_key, columns FROM tiering.list_keys(%s, to_regclass(%s))
                   WHERE is_current ORDER BY guard"""
    if not (rows := fetch(connection, statement, (dataset.name, regclass(dataset.hot_table)))):
        return None
    guards, expressions, columns = zip(*rows, strict=True)
    keys = sql.SQL(f"ARRAY[{', '.join(expressions)}]")
    return KeyRecorder(unit, version, list(guards), keys, frozenset().union(*columns))


def read_sets(connection: Connection, dataset: str) -> list[KeySet]:
    """List a dataset's key sets."""
    statement = """SELECT id, begin_at, end_at, guards, version, row_count, is_pending, is_draft FROM tiering.key_set
                   WHERE dataset = %s ORDER BY begin_at, id"""
    return [KeySet(*row) for row in fetch(connection, statement, (dataset,))]


def finish_pending(connection: Connection, set_id: int, added_count: int) -> None:
    """Record that a set now has the keys of its sealed table."""
    statement = "UPDATE tiering.key_set SET is_pending = false, row_count = row_count + %s WHERE id = %s AND is_pending"
    execute(connection, statement, (added_count, set_id))


def create_draft(connection: Connection, recorder: KeyRecorder) -> int:
    """Create the set that will replace that of a time range, and return its number."""
    unit = recorder.unit
    statement = """INSERT INTO tiering.key_set (dataset, begin_at, end_at, guards, version, is_draft)
                   VALUES (%s, %s, %s, %s, %s, true) RETURNING id"""
    return int(
        fetch_value(connection, statement, (unit.dataset, unit.begin, unit.end, recorder.guards, recorder.version))
    )


def replace_sets(
    connection: Connection, dataset: str, old_sets: Sequence[KeySet], draft_id: int, row_count: int
) -> bool:
    """Replace the sets of a time range with a draft, or with nothing if `draft_id` is 0.

    Return False, and change nothing, if a move or another process has changed them since they were read.
    """
    statement = """SELECT FROM tiering.key_set WHERE (id, row_count, is_pending) IN
                   (SELECT * FROM unnest(%s::int[], %s::bigint[], %s::bool[])) ORDER BY id FOR UPDATE"""
    expected = [(old.id, old.row_count, old.is_pending) for old in old_sets]
    if draft_id:
        expected.append((draft_id, 0, False))
    if len(fetch(connection, statement, [list(column) for column in zip(*expected, strict=True)])) < len(expected):
        return False
    drop_sets(connection, dataset, [old.id for old in old_sets])
    execute(
        connection, "UPDATE tiering.key_set SET is_draft = false, row_count = %s WHERE id = %s", (row_count, draft_id)
    )
    return True


def drop_sets(connection: Connection, dataset: str, set_ids: Collection[int]) -> None:
    """Drop key sets. Their keys stay in the blocks, without effect, until the runs are merged."""
    execute(
        connection,
        """WITH dropped AS (DELETE FROM tiering.key_set WHERE id = ANY(%s::int[]) RETURNING greatest(row_count, 1) AS n)
           UPDATE tiering.key_guard SET dead_count = dead_count + (SELECT sum(n) FROM dropped)
           WHERE dataset = %s AND EXISTS (TABLE dropped)""",
        (list(set_ids), dataset),
    )


def outdate_sets(connection: Connection, dataset: str) -> None:
    """Mark all key sets of a dataset as outdated. They stay in effect until they are rebuilt."""
    execute(connection, "UPDATE tiering.key_set SET guards = '{}' WHERE dataset = %s", (dataset,))


def read_runs(connection: Connection, dataset: str) -> list[tuple[int, int, list[KeyRun]]]:
    """List the number of each guard of a dataset, its count of dropped keys, and its runs."""
    statement = """SELECT id, dead_count,
                          ARRAY(SELECT ARRAY[id, low, high, key_count] FROM tiering.key_run WHERE guard = g.id)
                   FROM tiering.key_guard g WHERE dataset = %s ORDER BY id"""
    return [
        (guard, dead, [KeyRun(*run) for run in runs]) for guard, dead, runs in fetch(connection, statement, (dataset,))
    ]


def merge_runs(session: Connection, guard: int, runs: Sequence[KeyRun], dead_count: int) -> None:
    """Merge runs into one, in short transactions of an autocommit session. `dead_count` dropped keys go with that."""
    if runs:
        bounds = min(run.low for run in runs), max(run.high for run in runs)
        create = "INSERT INTO tiering.key_run (guard, low, high, key_count) VALUES (%s, %s, %s, 0) RETURNING id"
        target = fetch_value(session, create, (guard, *bounds))
        # A step merges up to 160,000 keys. The next ones reuse its space, so that the index does not double in size.
        steps_per_vacuum = 1 + sum(run.key_count for run in runs) // 5_000_000
        for step in count(1):
            if fetch_value(session, "SELECT tiering.merge_runs(%s::bigint[], %s)", ([run.id for run in runs], target)):
                break
            if step % steps_per_vacuum == 0:
                execute(session, "VACUUM (SKIP_LOCKED, TRUNCATE false) tiering.key_block")
    if dead_count:
        execute(session, "UPDATE tiering.key_guard SET dead_count = dead_count - %s WHERE id = %s", (dead_count, guard))


def list_sets_without(
    connection: Connection, dataset: str, field_id: int, values: Sequence[object], pg_type: str
) -> dict[datetime, tuple[str, int]]:
    """Find the time ranges in which no moved row has one of these values in a column, if a guard covers that column.

    Return the version and the row count of each such range's set, by its start. The caller must compare them.
    """
    guard_query = "SELECT id, recipe FROM tiering.key_guard WHERE dataset = %s AND field_id = %s LIMIT 1"
    for guard, recipe in fetch(connection, guard_query, (dataset, field_id)):
        statement = sql.SQL(
            """SELECT begin_at, version, row_count FROM tiering.key_set
               WHERE dataset = {0} AND {1} = ANY(guards) AND NOT (is_pending OR is_draft) AND id NOT IN (
                   SELECT s.id FROM unnest({2}::{3}[]) value, tiering.find_key({1}, {4}) s)"""
        ).format(*map(sql.Literal, (dataset, guard, list(values))), sql.SQL(pg_type), sql.SQL(recipe))
        return {begin: (version, row_count) for begin, version, row_count in fetch(connection, statement)}
    return {}


def record_table(connection: Connection, recorder: KeyRecorder, table: str) -> None:
    """Record all rows of a copy, in the transaction that removes the originals from the application's table."""
    execute(connection, sql.SQL("SELECT {} FROM {}").format(recorder.record(has_age=False), identifier(table)))
