"""A table's selected rows and their states, in work tables of the side copy."""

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
from tiering.model.repair import DIFFERING, EXAMPLE_ROWS, ExampleRow, RowState, TableDifference
from tiering.policy.spans import EARLIEST, LATEST
from tiering.repair.plan import TableShape
from tiering.repair.stores.condition import filter_relation
from tiering.repair.stores.rows import NO_TIME, FoundRow, SelectedRow, digest_array, json_literal
from tiering.stores.postgres.connection import Postgres, column_list, execute, fetch, identifier, owner_settings
from tiering.stores.postgres.rows.catalog import ForeignKey
from tiering.stores.postgres.rows.children import columns_equal, hot_relation
from tiering.stores.postgres.times import as_timestamptz

BATCH_ROWS = 1000
BATCH_BYTES = 4 << 20

_CREATE = """
    CREATE SCHEMA IF NOT EXISTS tiering_repair;
    CREATE UNLOGGED TABLE {moved} AS SELECT * FROM {hot} WITH NO DATA;
    CREATE VIEW {earlier} AS SELECT * FROM {hot} UNION ALL TABLE {moved};
    CREATE UNLOGGED TABLE {selected} (
        LIKE {moved},
        tiering_bytes integer,
        tiering_number bigint GENERATED ALWAYS AS IDENTITY UNIQUE,
        tiering_state text DEFAULT 'missing',
        tiering_today text[],          -- the digests of a changed row
        tiering_today_at timestamptz,  -- its time, if it has moved
        tiering_refusal text)"""
_RECORD_FOUND = """
    UPDATE {selected} s SET tiering_today = f.digests, tiering_today_at = f.at,
           tiering_state = CASE WHEN f.digests = {digests} THEN 'equal' ELSE {state} END
    FROM ({found}) f (number, digests, at) WHERE s.tiering_number = f.number AND tiering_state = 'missing'"""


@dataclass(frozen=True, slots=True)
class RowSelection:
    """The rows of one table that a repair covers. Each counts as missing until it is found in production.

    Attributes:
        number: distinguishes its work tables.
        chosen_states: the states of the rows that are to be written.
    """

    side: Postgres
    number: int
    shape: TableShape
    dataset: Dataset | None
    chosen_states: tuple[RowState, ...]

    @property
    def tiered_dataset(self) -> Dataset | None:
        """The table's dataset, if its rows move."""
        return self.dataset if self.dataset and self.dataset.is_tiered else None

    def work_table(self, role: str) -> str:
        """Name the `selected` rows, all `earlier` ones, the `moved` ones among those, or one `loaded` unit."""
        return f"tiering_repair.{role}_{self.number}"

    def time_of(self, alias: str) -> sql.Composable:
        """Return the expression of a row's time, as it compares with the bounds of units."""
        dataset = self.tiered_dataset
        return as_timestamptz(dataset, sql.Identifier(alias, dataset.time_column)) if dataset else NO_TIME

    def _compose(self, template: str, **parts: object) -> sql.Composed:
        """Fill a template, which calls a selected row `s`. Parts that are not SQL become literals."""
        parts |= {role: identifier(self.work_table(role)) for role in ("selected", "earlier", "moved", "loaded")}
        parts |= {"digests": digest_array(self.shape, "s"), "time": self.time_of("s")}
        quoted = {name: part if isinstance(part, sql.Composable) else sql.Literal(part) for name, part in parts.items()}
        return sql.SQL(template).format(**quoted)

    def _execute(self, template: str, **parts: object) -> int:
        with self.side.transaction("compare", self.shape.name) as connection:
            return execute(connection, self._compose(template, **parts))

    def _fetch(self, template: str, **parts: object) -> list[tuple[Any, ...]]:
        with self.side.transaction("compare", self.shape.name) as connection:
            return fetch(connection, self._compose(template, **parts))

    def create(self) -> None:
        """Create the work tables."""
        with self.side.transaction("compare", self.shape.name) as connection:
            hot = hot_relation(connection, self.dataset) if self.dataset else identifier(self.shape.name)
        self._execute(_CREATE, hot=hot)
        if self.shape.key:
            indexes = "ALTER TABLE {selected} ADD PRIMARY KEY ({key}); CREATE INDEX ON {moved} ({key})"
            self._execute(indexes, key=column_list(self.shape.key))

    @contextmanager
    def load_unit(self, names: Sequence[str]) -> Iterator[Connection]:
        """Yield a transaction in which the table `loaded` is empty, and has these columns."""
        create = "DROP TABLE IF EXISTS {loaded}; CREATE UNLOGGED TABLE {loaded} AS SELECT {names} FROM {moved} LIMIT 0"
        self._execute(create, names=column_list(names))
        with self.side.transaction("compare", self.shape.name) as connection:
            yield connection
        self._execute("ANALYZE {loaded}")

    def add_moved_rows(self, relation: sql.Composable, names: Sequence[str]) -> None:
        """Add rows that had left the table to the earlier ones, unless those have a newer version."""
        self._execute(
            """INSERT INTO {moved} ({names}) SELECT {names} FROM (SELECT * FROM {relation}) m
               WHERE NOT EXISTS (SELECT FROM {earlier} e WHERE {same})""",
            names=column_list(names),
            relation=relation,
            same=columns_equal("e", self.shape.key, "m") if self.shape.key else False,
        )

    def select_where(self, condition: str) -> None:
        """Select the earlier rows that satisfy a user's condition, or all if it is empty. Raises BadArgument."""
        earlier = self.work_table("earlier")
        insert = "INSERT INTO {selected} SELECT *, octet_length(ROW(e.*)::text) FROM {rows} e; ANALYZE {selected}"
        try:
            with self.side.transaction("select from", self.shape.name) as connection, owner_settings(connection):
                rows: sql.Composable = identifier(earlier)
                if condition:
                    rows = filter_relation(connection, earlier, self.shape.name.partition(".")[2], condition)
                execute(connection, self._compose(insert, rows=rows))
        except errors.TieringError as exc:
            # Elsewhere, a refused write means a failover, and is transient.
            is_write = isinstance(exc.__cause__, psycopg2.errors.ReadOnlySqlTransaction)
            if isinstance(exc, errors.StoreFull) or not (is_write or isinstance(exc, errors.PermanentError)):
                raise
            cause = exc.__cause__.diag.message_primary if isinstance(exc.__cause__, psycopg2.Error) else exc.cause
            hint = "Write the condition as after WHERE in SQL. It can only read tables."
            if isinstance(exc.__cause__, psycopg2.IntegrityError):
                hint = "Select only rows that have distinct keys without NULL."
            raise errors.BadArgument("select from", self.shape.name, str(cause), hint) from None

    def select_children(self, parent: RowSelection, key: ForeignKey) -> int:
        """Select the earlier rows that refer to a selected row, and count the new ones."""
        count = self._execute(
            """INSERT INTO {selected} SELECT *, octet_length(ROW(e.*)::text) FROM {earlier} e
               WHERE EXISTS (SELECT FROM {parent} p WHERE {refers}) ON CONFLICT DO NOTHING""",
            parent=identifier(parent.work_table("selected")),
            refers=columns_equal("e", key.columns, "p", key.referenced),
        )
        self._execute("ANALYZE {selected}")
        return count

    def read_batches(self, states: Collection[RowState], names: Sequence[str] = ()) -> Iterator[list[SelectedRow]]:
        """Yield the rows in some states, with the values of the shape's columns or of the named ones."""
        names = names or [column.name for column in self.shape.columns]
        texts = sql.SQL(", ").join(sql.SQL('{}::text COLLATE "C"').format(sql.Identifier(name)) for name in names)
        template = """SELECT tiering_number, ARRAY[{texts}], {digests}, tiering_today FROM (
                          SELECT *, sum(tiering_bytes) OVER (ORDER BY tiering_number) - tiering_bytes AS tiering_before
                          FROM (SELECT * FROM {selected} WHERE tiering_number > {last} AND tiering_state IN {states}
                                ORDER BY tiering_number LIMIT {rows}) page) s
                      WHERE tiering_before < {size} ORDER BY 1"""
        # With outdated statistics of the states, each batch would scan the whole table.
        self._execute("ANALYZE {selected} (tiering_state)")
        last = 0
        while rows := self._fetch(
            template, texts=texts, last=last, states=tuple(states), rows=BATCH_ROWS, size=BATCH_BYTES
        ):
            yield [SelectedRow(*row) for row in rows]
            last = rows[-1][0]

    def record_found(self, rows: Sequence[FoundRow], state: RowState) -> None:
        """Record today's versions of missing rows. Those that differ get `state`."""
        select = """SELECT (r ->> 0)::bigint, ARRAY(SELECT jsonb_array_elements_text(r -> 1)), (r ->> 2)::timestamptz
                    FROM jsonb_array_elements({}) r"""
        self._execute(_RECORD_FOUND, found=sql.SQL(select).format(json_literal(rows)), state=state)

    def record_loaded(self, state: RowState) -> None:
        """Like `record_found`, for the rows in the table `loaded`."""
        select = "SELECT e.tiering_number, {digests}, {time} FROM {loaded} s JOIN {selected} e ON {same}"
        found = self._compose(select, same=columns_equal("s", self.shape.key, "e"))
        self._execute(_RECORD_FOUND, found=found, state=state)

    def set_states(self, states: Mapping[int, RowState]) -> None:
        """Change the states of rows, given by their numbers."""
        template = """UPDATE {selected} SET tiering_state = j.r ->> 1, tiering_refusal = NULL
                      FROM jsonb_array_elements({states}) j (r) WHERE tiering_number = (j.r ->> 0)::bigint"""
        self._execute(template, states=json_literal(states.items()))

    def record_refusal(self, numbers: Sequence[int], cause: str) -> None:
        """Record why rows were not written. They stay pending."""
        template = "UPDATE {selected} SET tiering_refusal = {cause} WHERE tiering_number = ANY({numbers})"
        self._execute(template, cause=cause, numbers=list(numbers))

    def exclude_erased(self, subject: str, is_erased: Callable[[str], object]) -> None:
        """Give up the differing rows whose subject column names an erased person."""
        for rows in self.read_batches(DIFFERING, [subject]):
            self.set_states({row.number: RowState.ERASED for row in rows if row.values[0] and is_erased(row.values[0])})

    def exclude_expired(self, units: Sequence[Unit]) -> None:
        """Give up the missing rows of expired units."""
        self._execute(
            """UPDATE {selected} s SET tiering_state = 'expired' WHERE tiering_state = 'missing' AND {time} <@ (
                   SELECT range_agg(tstzrange(b, e))
                   FROM unnest({begins}::timestamptz[], {ends}::timestamptz[]) u (b, e))""",
            begins=[unit.begin for unit in units],
            ends=[unit.end for unit in units],
        )

    def exclude_due_tenants(self, column: str, is_due: Callable[[str, datetime], bool]) -> None:
        """Give up the missing rows that are past the retention of the tenant in a column."""
        template = """SELECT tiering_number, {tenant}::text, {time} FROM {selected} s
                      WHERE tiering_number = ANY({numbers}) AND {tenant} IS NOT NULL
                        AND {time} BETWEEN {earliest} AND {latest}"""
        for rows in self.read_batches([RowState.MISSING], [column]):
            numbers = [row.number for row in rows]
            dated = self._fetch(
                template, tenant=sql.Identifier(column), numbers=numbers, earliest=EARLIEST, latest=LATEST
            )
            self.set_states({number: RowState.EXPIRED for number, tenant, at in dated if is_due(tenant, at)})

    def exclude_children(self, parent: RowSelection, key: ForeignKey) -> int:
        """Give up the missing rows that refer to an erased or expired row, and count them."""
        return self._execute(
            """UPDATE {selected} s SET tiering_state = p.tiering_state FROM {parent} p
               WHERE {refers} AND s.tiering_state = 'missing' AND p.tiering_state IN ('erased', 'expired')""",
            parent=identifier(parent.work_table("selected")),
            refers=columns_equal("s", key.columns, "p", key.referenced),
        )

    def has_rows(self, state: RowState) -> bool:
        """Return whether a row is in a state."""
        return bool(self._fetch("SELECT FROM {selected} WHERE tiering_state = {state} LIMIT 1", state=state))

    def find_units(self, units: Sequence[Unit], state: RowState, refusal: str = "") -> list[Unit]:
        """Return the units in whose range a row with this state lies, and with this text in its refusal."""
        edges = sorted({unit.begin for unit in units} | {unit.end for unit in units})
        places = self._fetch(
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
        """Count the rows by state, by changed column and by refusal."""
        by_state: dict[str, int] = dict(self._fetch("SELECT tiering_state, count(*) FROM {selected} GROUP BY 1"))
        counts = {state: by_state.get(state, 0) for state in RowState}
        columns = self._fetch(
            """SELECT c.name, count(*)
               FROM {selected} s, unnest({names}::text[], {digests}, tiering_today) c (name, a, b)
               WHERE tiering_state = 'changed' AND c.a IS DISTINCT FROM c.b GROUP BY 1 ORDER BY 1""",
            names=list(self.shape.compared),
        )
        refusals = self._fetch("SELECT tiering_refusal, count(*) FROM {selected} WHERE tiering_refusal > '' GROUP BY 1")
        pending_count = sum(counts[state] for state in self.chosen_states)
        return TableDifference(self.shape.name, counts, pending_count, dict(columns), dict(refusals))

    def read_examples(self) -> Iterator[ExampleRow]:
        """Yield the first missing and the first changed rows."""
        for state in DIFFERING:
            for row in next(self.read_batches([state], self.shape.key), [])[:EXAMPLE_ROWS]:
                key = ", ".join(map(str, row.values[: len(self.shape.key)]))
                earlier = dict(zip(self.shape.compared, row.digests, strict=True))
                yield ExampleRow.of(key, earlier, dict(zip(self.shape.compared, row.today or (), strict=False)))
