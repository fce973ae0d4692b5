"""Track the rows selected for a table's repair, and their states, in work tables on the restored server.

"Earlier" values come from the backup, and "today's" from production. A "pending" row is still to be written.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset, Unit
from tiering.model.repair import DIFFERING, EXAMPLE_ROWS, NAMED_ROWS_MAX, ExampleRow, RowState, TableDifference
from tiering.model.time_settings import TIERING_TIMES, TimeSettings
from tiering.policy.spans import EARLIEST, LATEST
from tiering.repair.plan import TableShape
from tiering.repair.stores.condition import CONDITION_HINT, filter_relation
from tiering.repair.stores.rows import NO_TIME, FoundRow, SelectedRow, digest_array, json_literal
from tiering.stores.postgres.connection import Postgres, column_list, execute, fetch, identifier, owner_settings
from tiering.stores.postgres.rows.catalog import ForeignKey
from tiering.stores.postgres.rows.children import columns_equal, hot_relation
from tiering.stores.postgres.time_settings import use_times
from tiering.stores.postgres.times import as_timestamptz

BATCH_ROWS = 1000
BATCH_BYTES = 4 << 20
GROUP_ROWS_MAX = 50_000
GROUP_BYTES_MAX = 64 << 20
"""The size limit for rows that must be written in one transaction, and may therefore exceed a batch."""

PRESENT = "present"
"""The state of a row that exists in production, and was selected only because another row refers to it.

Such a row is `unneeded` instead if it is missing and no restored row needs it. Neither state is reported.
"""
REUSED = "reused"
DIFFERS = "differs"
"""The flag for a row that still differs from the backup after the repair has written it.

Like REUSED, it is a value of the column `tiering_finding`. The keys of flagged rows are shown to the user.
"""

_CREATE = """
    CREATE SCHEMA IF NOT EXISTS tiering_repair;
    CREATE UNLOGGED TABLE {moved} AS SELECT * FROM {hot} WITH NO DATA;
    CREATE VIEW {earlier} AS SELECT * FROM {hot} UNION ALL TABLE {moved};
    CREATE UNLOGGED TABLE {selected} (
        LIKE {moved},
        tiering_bytes integer,
        tiering_is_referenced boolean DEFAULT false,  -- selected only because another row refers to it
        tiering_number bigint GENERATED ALWAYS AS IDENTITY UNIQUE,
        tiering_state text DEFAULT 'missing',
        tiering_today text[],          -- the digests of a changed row
        tiering_today_at timestamptz,  -- its time, if it has moved
        tiering_written_from text,     -- its state before it was written
        tiering_finding text,
        tiering_refusal text)"""
_HAS_OTHER_VERSION = "tiering_state IN ('changed', 'overtaken', 'present') AND tiering_today <> {digests}"
_RECORD_FOUND = """
    UPDATE {selected} s SET tiering_today = f.digests, tiering_today_at = f.at, tiering_refusal = NULL,
           tiering_state = CASE WHEN tiering_is_referenced THEN 'present'
                                WHEN f.digests = {digests} THEN 'equal' ELSE {state} END
    FROM ({found}) f (number, digests, at) WHERE s.tiering_number = f.number AND tiering_state = 'missing'"""


def reset_selections(side: Postgres) -> None:
    """Drop the work tables that an earlier repair attempt has left."""
    with side.transaction("prepare", "the side copy") as connection:
        execute(connection, "DROP SCHEMA IF EXISTS tiering_repair CASCADE")


@dataclass(frozen=True, slots=True)
class RowSelection:
    """The rows of one table that a repair covers. Each counts as missing until it is found in production.

    Attributes:
        number: The number in the names of this selection's work tables, which is different for each table.
        chosen_states: The rows in these states, missing or changed, are written to production.
    """

    side: Postgres
    number: int
    shape: TableShape
    dataset: Dataset | None
    chosen_states: tuple[RowState, ...]

    @property
    def tiered_dataset(self) -> Dataset | None:
        """The table's dataset if its rows are moved to the warm and cold tiers, otherwise None."""
        return self.dataset if self.dataset and self.dataset.is_tiered else None

    def work_table(self, role: str) -> str:
        """Return the name of one of this selection's work tables on the restored server.

        `role` is `selected` (the selected rows), `earlier` (all rows of the backup), `moved` (the backup's rows from
        the warm and cold tiers) or `loaded` (the rows of the one time range that is being read).
        """
        return f"tiering_repair.{role}_{self.number}"

    def time_of(self, alias: str) -> sql.Composable:
        """Return SQL for a row's timestamp as a timestamptz, to compare with the bounds of time ranges."""
        dataset = self.tiered_dataset
        return as_timestamptz(dataset, sql.Identifier(alias, dataset.time_column)) if dataset else NO_TIME

    def compose(self, template: str, **parts: object) -> sql.Composed:
        """Fill in a SQL template, in which `s` is the alias of a selected row. Non-SQL parts become literals."""
        parts |= {role: identifier(self.work_table(role)) for role in ("selected", "earlier", "moved", "loaded")}
        parts |= {"digests": digest_array(self.shape, "s"), "time": self.time_of("s")}
        quoted = {name: part if isinstance(part, sql.Composable) else sql.Literal(part) for name, part in parts.items()}
        return sql.SQL(template).format(**quoted)

    def execute(self, template: str, **parts: object) -> int:
        """Run a SQL template on the restored server, and return the number of affected rows."""
        with self.side.transaction("compare", self.shape.name) as connection:
            return execute(connection, self.compose(template, **parts))

    def fetch(self, template: str, **parts: object) -> list[tuple[Any, ...]]:
        """Run a SQL template on the restored server, and return the result rows."""
        with self.side.transaction("compare", self.shape.name) as connection:
            return fetch(connection, self.compose(template, **parts))

    def create(self) -> None:
        """Create the work tables."""
        with self.side.transaction("compare", self.shape.name) as connection:
            hot = hot_relation(connection, self.dataset) if self.dataset else identifier(self.shape.name)
        self.execute(_CREATE, hot=hot)
        if self.shape.key:
            indexes = "ALTER TABLE {selected} ADD PRIMARY KEY ({key}); CREATE INDEX ON {moved} ({key})"
            self.execute(indexes, key=column_list(self.shape.key))

    @contextmanager
    def load_unit(self, names: Sequence[str]) -> Iterator[Connection]:
        """Recreate the work table `loaded` with these columns, and yield a transaction in which to fill it."""
        create = "DROP TABLE IF EXISTS {loaded}; CREATE UNLOGGED TABLE {loaded} AS SELECT {names} FROM {moved} LIMIT 0"
        self.execute(create, names=column_list(names))
        with self.side.transaction("compare", self.shape.name) as connection:
            yield connection
        self.execute("ANALYZE {loaded}")

    def add_moved_rows(self, relation: sql.Composable, names: Sequence[str]) -> None:
        """Add warm or cold rows to the backup's rows to compare, skipping keys that have a newer version."""
        self.execute(
            """INSERT INTO {moved} ({names}) SELECT {names} FROM (SELECT * FROM {relation}) m
               WHERE NOT EXISTS (SELECT FROM {earlier} e WHERE {same})""",
            names=column_list(names),
            relation=relation,
            same=columns_equal("e", self.shape.key, "m") if self.shape.key else False,
        )

    def select_where(self, condition: str, times: TimeSettings = TIERING_TIMES) -> None:
        """Select the backup's rows that satisfy the user's condition, or all rows if the condition is empty.

        Raises BadArgument if the condition is invalid.
        """
        earlier = self.work_table("earlier")
        insert = "INSERT INTO {selected} SELECT *, octet_length(ROW(e.*)::text) FROM {rows} e; ANALYZE {selected}"
        try:
            with (
                self.side.transaction("select from", self.shape.name) as connection,
                owner_settings(connection),
                use_times(connection, times),
            ):
                rows: sql.Composable = identifier(earlier)
                if condition:
                    rows = filter_relation(connection, earlier, self.shape.name.partition(".")[2], condition)
                execute(connection, self.compose(insert, rows=rows))
        except errors.TieringError as exc:
            # Elsewhere, a refused write means a failover, and is transient.
            is_write = isinstance(exc.__cause__, psycopg2.errors.ReadOnlySqlTransaction)
            if isinstance(exc, errors.StoreFull) or not (is_write or isinstance(exc, errors.PermanentError)):
                raise
            cause = exc.__cause__.diag.message_primary if isinstance(exc.__cause__, psycopg2.Error) else exc.cause
            hint = CONDITION_HINT
            if isinstance(exc.__cause__, psycopg2.IntegrityError):
                hint = "Select only rows that have distinct keys without NULL."
            raise errors.BadArgument("select from", self.shape.name, str(cause), hint) from None

    def writes_condition(self, names: Sequence[str]) -> sql.Composed:
        """Return the SQL condition that the repair will write at least one of these columns of the row `s`."""
        is_compared = not set(names).isdisjoint(self.shape.compared)
        states = [state for state in self.chosen_states if state is RowState.MISSING or is_compared]
        return sql.SQL("s.tiering_state = ANY({})").format(sql.Literal(states))

    def unchanged_condition(self, alias: str, names: Collection[str]) -> sql.Composed:
        """Return the SQL condition that a row was found in production with the backup's values in `names`."""
        today = sql.Identifier(alias, "tiering_today")
        tests = [sql.SQL("{} IS NOT NULL").format(today)]
        for name in names:
            place = sql.Literal(self.shape.compared.index(name) + 1)
            tests.append(sql.SQL("ARRAY[{}[{}]] = {}").format(today, place, digest_array(self.shape, alias, [name])))
        return sql.SQL("({})").format(sql.SQL(" AND ").join(tests))

    def attaches_condition(self, key: ForeignKey) -> sql.Composed:
        """Return an SQL condition for the rows whose foreign key `key` the repair will set to its value in the backup.

        Rows that already have that value in production do not match. The condition refers to the row by the alias `s`.
        """
        is_attached = self.unchanged_condition("s", [name for name in key.columns if name in self.shape.compared])
        return sql.SQL("({} AND NOT {})").format(self.writes_condition(key.columns), is_attached)

    def attaches_rows(self, key: ForeignKey) -> bool:
        """Return whether the repair will link a row to a parent that the row does not have in production."""
        return self._has_referring_row(key, self.attaches_condition(key))

    def writes_reference(self, key: ForeignKey) -> bool:
        """Return whether any row that is to be written refers to another row through the foreign key `key`."""
        return self._has_referring_row(key, self.writes_condition(key.columns))

    def _has_referring_row(self, key: ForeignKey, condition: sql.Composable) -> bool:
        template = "SELECT FROM {selected} s WHERE {condition} AND num_nulls({columns}) = 0 LIMIT 1"
        return bool(self.fetch(template, condition=condition, columns=column_list(key.columns)))

    def _list_texts(self, names: Sequence[str] = ()) -> sql.Composed:
        names = names or [column.name for column in self.shape.columns]
        return sql.SQL(", ").join(sql.SQL('{}::text COLLATE "C"').format(sql.Identifier(name)) for name in names)

    def read_rows(self, numbers: Sequence[int]) -> list[SelectedRow]:
        """Return the rows with these numbers."""
        template = """SELECT tiering_number, ARRAY[{texts}], {digests}, tiering_today FROM {selected} s
                      WHERE tiering_number = ANY({numbers}) ORDER BY 1"""
        return [SelectedRow(*row) for row in self.fetch(template, texts=self._list_texts(), numbers=list(numbers))]

    def read_batches(
        self, states: Collection[str], names: Sequence[str] = (), *, after: int = 0, rows_max: int = BATCH_ROWS
    ) -> Iterator[list[SelectedRow]]:
        """Yield batches of the rows that are in one of `states` and have a number above `after`.

        Each row contains the columns `names`, by default all columns of the shape.
        """
        texts = self._list_texts(names)
        template = """SELECT tiering_number, ARRAY[{texts}], {digests}, tiering_today FROM (
                          SELECT *, sum(tiering_bytes) OVER (ORDER BY tiering_number) - tiering_bytes AS tiering_before
                          FROM (SELECT * FROM {selected} WHERE tiering_number > {last} AND tiering_state IN {states}
                                ORDER BY tiering_number LIMIT {rows}) page) s
                      WHERE tiering_before < {size} ORDER BY 1"""
        # With outdated statistics of the states, each batch would scan the whole table.
        self.execute("ANALYZE {selected} (tiering_state)")
        last = after
        while rows := self.fetch(
            template, texts=texts, last=last, states=tuple(states), rows=rows_max, size=BATCH_BYTES
        ):
            yield [SelectedRow(*row) for row in rows]
            last = rows[-1][0]

    def record_found(self, rows: Sequence[FoundRow], state: RowState) -> None:
        """Record that rows presumed missing were found in production. Rows that differ from the backup get `state`."""
        select = """SELECT (r ->> 0)::bigint, ARRAY(SELECT jsonb_array_elements_text(r -> 1)), (r ->> 2)::timestamptz
                    FROM jsonb_array_elements({}) r"""
        self.execute(_RECORD_FOUND, found=sql.SQL(select).format(json_literal(rows)), state=state)

    def record_loaded(self, state: RowState) -> None:
        """Record the missing rows that are in the work table `loaded` as found in production.

        Rows that differ from the backup get `state`.
        """
        select = "SELECT e.tiering_number, {digests}, {time} FROM {loaded} s JOIN {selected} e ON {same}"
        found = self.compose(select, same=columns_equal("s", self.shape.key, "e"))
        self.execute(_RECORD_FOUND, found=found, state=state)

    def set_states(self, states: Mapping[int, RowState]) -> None:
        """Change the states of rows, given by their numbers."""
        template = """UPDATE {selected} SET tiering_state = j.r ->> 1, tiering_refusal = NULL,
                             tiering_written_from = CASE WHEN j.r ->> 1 = 'written' THEN tiering_state END
                      FROM jsonb_array_elements({states}) j (r) WHERE tiering_number = (j.r ->> 0)::bigint"""
        self.execute(template, states=json_literal(states.items()))

    def record_refusal(self, numbers: Sequence[int], cause: str) -> None:
        """Record why the numbered rows were not written. They remain among the rows to write."""
        template = "UPDATE {selected} SET tiering_refusal = {cause} WHERE tiering_number = ANY({numbers})"
        self.execute(template, cause=cause, numbers=list(numbers))

    def clear_refusals(self, state: RowState) -> None:
        """Clear the recorded write errors of the rows in `state`, before they are tried again."""
        template = "UPDATE {selected} SET tiering_refusal = NULL WHERE tiering_state = {state} AND tiering_refusal > ''"
        self.execute(template, state=state)

    def refuse_remaining(self, state: RowState, cause: str) -> None:
        """Record `cause` as the write error of every row in `state` that has no error yet."""
        template = """UPDATE {selected} SET tiering_refusal = {cause}
                      WHERE tiering_state = {state} AND tiering_refusal IS NULL"""
        self.execute(template, state=state, cause=cause)

    def doubt_written(self, numbers: Sequence[int]) -> None:
        """Temporarily mark rows that the repair has written as missing, so that all tiers are searched for them.

        Call `settle_written` after the search, to mark the rows as written again.
        """
        template = """UPDATE {selected} SET tiering_state = 'missing', tiering_today = NULL
                      WHERE tiering_number = ANY({numbers})"""
        self.execute(template, numbers=list(numbers))

    def settle_written(self) -> None:
        """Mark the rows that `doubt_written` had marked as missing as written again.

        A row is flagged as differing unless the search found it with the same values as in the backup.
        """
        self.execute(
            """UPDATE {selected} s SET tiering_state = 'written',
                      tiering_finding = CASE WHEN tiering_today IS DISTINCT FROM {digests} THEN 'differs' END
               WHERE tiering_written_from IS NOT NULL AND tiering_state <> 'written'"""
        )

    def has_other_versions(self) -> bool:
        """Return whether any selected row exists in production with different values."""
        return bool(self.fetch(f"SELECT FROM {{selected}} s WHERE {_HAS_OTHER_VERSION} LIMIT 1"))

    def flag_reissued(self, column: str, position: int, earlier_position: int | None) -> int:
        """Flag the changed rows whose key a restarted sequence has issued again, and return how many were flagged.

        `position` is the sequence's position in production, and `earlier_position` is its position in the restored
        backup. A restore leaves a sequence ahead of its true position, so comparing the two positions is not enough. A
        restart is assumed only if a row in the backup has a value above `position`.
        """
        template = f"""UPDATE {{selected}} s SET tiering_finding = 'reused'
                       WHERE {_HAS_OTHER_VERSION} AND {{column}} <= {{low}}
                         AND EXISTS (SELECT FROM {{earlier}} WHERE {{column}} > {{low}} AND {{column}} <= {{high}})"""
        return self.execute(template, column=sql.Identifier(column), low=position, high=earlier_position)

    def count_flagged(self, finding: str) -> int:
        """Count the rows flagged with `finding`, which is REUSED or DIFFERS."""
        return int(self.fetch("SELECT count(*) FROM {selected} WHERE tiering_finding = {name}", name=finding)[0][0])

    def read_flagged_keys(self) -> list[str]:
        """Return the keys of the first rows flagged as REUSED or DIFFERS."""
        template = """SELECT concat_ws(', ', {texts}) FROM {selected} WHERE tiering_finding IS NOT NULL
                      ORDER BY tiering_number LIMIT {count}"""
        return [key for (key,) in self.fetch(template, texts=self._list_texts(self.shape.key), count=NAMED_ROWS_MAX)]

    def exclude_erased(self, subject: str, is_erased: Callable[[str], object]) -> None:
        """Exclude missing and changed rows from the repair if their subject column identifies an erased person."""
        for rows in self.read_batches(DIFFERING, [subject]):
            self.set_states({row.number: RowState.ERASED for row in rows if row.values[0] and is_erased(row.values[0])})

    def exclude_expired(self, units: Sequence[Unit]) -> None:
        """Exclude missing rows from the repair if their timestamp is in one of the expired time ranges `units`."""
        self.execute(
            """UPDATE {selected} s SET tiering_state = 'expired' WHERE tiering_state = 'missing' AND {time} <@ (
                   SELECT range_agg(tstzrange(b, e))
                   FROM unnest({begins}::timestamptz[], {ends}::timestamptz[]) u (b, e))""",
            begins=[unit.begin for unit in units],
            ends=[unit.end for unit in units],
        )

    def exclude_due_tenants(self, column: str, is_due: Callable[[str, datetime], bool]) -> None:
        """Exclude missing rows that are past their tenant's retention. `column` holds the tenant."""
        template = """SELECT tiering_number, {tenant}::text, {time} FROM {selected} s
                      WHERE tiering_number = ANY({numbers}) AND {tenant} IS NOT NULL
                        AND {time} BETWEEN {earliest} AND {latest}"""
        for rows in self.read_batches([RowState.MISSING], [column]):
            numbers = [row.number for row in rows]
            dated = self.fetch(
                template, tenant=sql.Identifier(column), numbers=numbers, earliest=EARLIEST, latest=LATEST
            )
            self.set_states({number: RowState.EXPIRED for number, tenant, at in dated if is_due(tenant, at)})

    def release_referenced(self) -> int:
        """Exclude the missing rows that were selected only as parents of other rows, and return their number."""
        return self.execute(
            "UPDATE {selected} SET tiering_state = 'unneeded' WHERE tiering_is_referenced AND tiering_state = 'missing'"
        )

    def has_missing_referenced(self) -> bool:
        """Return whether any missing row will be restored only because another row refers to it."""
        template = "SELECT FROM {selected} WHERE tiering_is_referenced AND tiering_state = 'missing' LIMIT 1"
        return bool(self.fetch(template))

    def measure_pending(self) -> tuple[int, int]:
        """Return the number of rows that are still to be written, and their total size in bytes."""
        template = "SELECT count(*), sum(tiering_bytes) FROM {selected} WHERE tiering_state = ANY({states})"
        [(count, size_bytes)] = self.fetch(template, states=list(self.chosen_states))
        return count, size_bytes or 0

    def has_rows(self, state: RowState) -> bool:
        """Return whether any selected row is in `state`."""
        return bool(self.fetch("SELECT FROM {selected} WHERE tiering_state = {state} LIMIT 1", state=state))

    def find_units(self, units: Sequence[Unit], state: RowState, refusal: str = "") -> list[Unit]:
        """Return the time ranges that contain a row in `state` whose write error includes the text `refusal`."""
        edges = sorted({unit.begin for unit in units} | {unit.end for unit in units})
        places = self.fetch(
            """SELECT DISTINCT width_bucket(coalesce(tiering_today_at, {time}), {edges}::timestamptz[])
               FROM {selected} s
               WHERE tiering_state = {state} AND strpos(coalesce(tiering_refusal, ''), {refusal}) > 0""",
            edges=edges,
            state=state,
            refusal=refusal,
        )
        begins = {edges[place - 1] for (place,) in places if place}
        return [unit for unit in units if unit.begin in begins]

    def summarize(self) -> TableDifference:
        """Count the selected rows by state, by changed column and by write error."""
        by_state: dict[str, int] = dict(self.fetch("SELECT tiering_state, count(*) FROM {selected} GROUP BY 1"))
        counts = {state: by_state.get(state, 0) for state in RowState}
        columns = self.fetch(
            """SELECT c.name, count(*)
               FROM {selected} s, unnest({names}::text[], {digests}, tiering_today) c (name, a, b)
               WHERE tiering_state = 'changed' AND c.a IS DISTINCT FROM c.b GROUP BY 1 ORDER BY 1""",
            names=list(self.shape.compared),
        )
        refusals = self.fetch("SELECT tiering_refusal, count(*) FROM {selected} WHERE tiering_refusal > '' GROUP BY 1")
        pending_count = sum(counts[state] for state in self.chosen_states)
        [(replaced,)] = self.fetch("SELECT count(*) FROM {selected} WHERE tiering_written_from = 'changed'")
        outcome = (counts[RowState.WRITTEN] - replaced, replaced, self.count_flagged(DIFFERS))
        return TableDifference(self.shape.name, counts, pending_count, dict(columns), dict(refusals), *outcome)

    def read_examples(self) -> Iterator[ExampleRow]:
        """Yield the first missing and the first changed rows."""
        for state in DIFFERING:
            for row in next(self.read_batches([state], self.shape.key), [])[:EXAMPLE_ROWS]:
                key = ", ".join(map(str, row.values[: len(self.shape.key)]))
                earlier = dict(zip(self.shape.compared, row.digests, strict=True))
                yield ExampleRow.of(key, earlier, dict(zip(self.shape.compared, row.today or (), strict=False)))


def fits_one_transaction(selections: Collection[RowSelection]) -> bool:
    """Return whether the rows still to be written to these tables are few and small enough for one transaction."""
    sizes = [selection.measure_pending() for selection in selections]
    return sum(count for count, _ in sizes) <= GROUP_ROWS_MAX and sum(size for _, size in sizes) <= GROUP_BYTES_MAX
