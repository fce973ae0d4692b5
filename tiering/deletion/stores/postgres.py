"""The statements of a delete and its undo. Functions join the caller's transaction; temporary tables end with it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property
from io import BytesIO

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset, Unit
from tiering.model.text import plural
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute, execute_format, fetch, fetch_value, identifier
from tiering.stores.postgres.late_guard import bypass_guard
from tiering.stores.postgres.late_rows import BEFORE_INSERT_ROW, without_triggers
from tiering.stores.postgres.rows.catalog import moves_by_rows
from tiering.stores.postgres.rows.transfer import copy_rows_back

KEYS = "pg_temp.delete_keys"
ROWS = "pg_temp.delete_rows"


@dataclass(frozen=True)
class UnitRows:
    """A unit's rows in one database. In all statements, the row at hand is `r`.

    Attributes:
        columns: the names of the columns that are kept in the trash.
    """

    connection: Connection
    dataset: Dataset
    unit: Unit
    columns: Sequence[str]

    @cached_property
    def hot_table(self) -> str:
        """The hot table. If it was dropped, the sealed parent has all rows that are left in its database."""
        return partitions.column_template(self.connection, self.dataset)

    def _run(self, template: str, **parts: str | sql.Composable) -> int:
        return execute(self.connection, self._format(template, **parts))

    def _format(self, template: str, **parts: str | sql.Composable) -> sql.Composed:
        """Fill in the parts that most statements share. A plain string is a table name."""
        dataset = self.dataset
        key = self.dataset.key
        is_dated = self.unit.begin < self.unit.end
        match_columns = key if is_dated else self.dataset.table_key or key  # the time may be NULL
        shared_parts: dict[str, str | sql.Composable] = {
            "hot": self.hot_table,
            "sealed": partitions.sealed_parent(self.dataset.name),
            "keys": KEYS,
            "rows": ROWS,
            "key": column_list(key),
            "columns": column_list(self.columns),
            "digest": sql.SQL("sha256(textsend(ROW({})::text))").format(column_list(self.columns, "r")),
            # Unqualified, so that it applies to the innermost table, where it prunes the partitions.
            "within": partitions.unit_condition(self.unit, dataset)
            if is_dated
            else sql.SQL("({}) IS NOT TRUE").format(partitions.dated_condition(dataset)),
            "same": sql.SQL(" AND ").join(
                sql.SQL("o.{0} = r.{0}").format(sql.Identifier(name)) for name in match_columns
            ),
        }
        all_parts = {name: identifier(p) if isinstance(p, str) else p for name, p in (shared_parts | parts).items()}
        return sql.SQL(template).format(**all_parts)

    def _key_in_condition(self, table: str) -> sql.Composed:
        return self._format("EXISTS (SELECT FROM {table} o WHERE {within} AND {same})", table=table)

    def _hot_key_condition(self) -> sql.Composed:
        """Return the condition that a hot, late or sealed row has the same key."""
        return self._format(
            """EXISTS (SELECT FROM (SELECT {key} FROM {hot} UNION ALL SELECT {key} FROM {sealed}) o
                       WHERE {within} AND {same})"""
        )

    def create_keys_table(self, like: str, on_commit: str = "DROP") -> None:
        """Create the temporary table KEYS, with the key columns of a table."""
        statement = "CREATE TEMP TABLE {keys} ON COMMIT {action} AS SELECT {key} FROM {like} WITH NO DATA"
        self._run(statement, action=sql.SQL(on_commit), like=like)

    def load_keys(self, like: str, lines: Iterable[bytes], on_commit: str = "DROP") -> None:
        """Create KEYS and fill it from lines in COPY's text format."""
        self.create_keys_table(like, on_commit)
        with self.connection.cursor() as cursor:
            cursor.copy_expert(
                self._format("COPY {keys} FROM STDIN"), BytesIO(b"".join(line + b"\n" for line in lines))
            )
        self._run("ANALYZE {keys}")

    def read_keys(self, table: str) -> set[bytes]:
        """Return a table's keys as the lines that `load_keys` takes."""
        lines = BytesIO()
        with self.connection.cursor() as cursor:
            cursor.copy_expert(self._format("COPY (SELECT {key} FROM {table}) TO STDOUT", table=table), lines)
        return set(lines.getvalue().splitlines())

    def create_rows_table(self) -> None:
        """Create the temporary table ROWS, with the hot table's columns."""
        self._run("CREATE TEMP TABLE {rows} ON COMMIT DROP AS SELECT {columns} FROM {hot} WITH NO DATA")

    def hash_rows(self) -> set[bytes]:
        """Hash the hot, late and sealed rows that have one of the KEYS."""
        statement = self._format(
            """SELECT {digest} FROM {hot} r WHERE {within} AND {chosen}
               UNION ALL SELECT {digest} FROM {sealed} r WHERE {within} AND {chosen}""",
            chosen=self._key_in_condition(KEYS),
        )
        return {bytes(digest) for (digest,) in fetch(self.connection, statement)}

    def copy_selected_rows(self, relation: sql.Composable, into: str) -> int:
        """Copy a relation's rows that have one of the KEYS; return how many."""
        statement = "INSERT INTO {into} ({columns}) SELECT {columns} FROM (SELECT * FROM {relation}) r WHERE {chosen}"
        return self._run(statement, relation=relation, into=into, chosen=self._key_in_condition(KEYS))

    def trash_visible_rows(self, trash: str) -> int:
        """Add those of ROWS to the trash table that no hot row hides; return how many."""
        self._run("DELETE FROM {rows} r WHERE {hidden}", hidden=self._hot_key_condition())
        return self._copy_to_trash(trash)

    def _copy_to_trash(self, trash: str) -> int:
        self._run("CREATE TABLE IF NOT EXISTS {trash} AS TABLE {rows} WITH NO DATA", trash=trash)
        # Without it, a publication FOR ALL TABLES forbids DELETE, also that of an erasure.
        self._run("ALTER TABLE {trash} REPLICA IDENTITY FULL", trash=trash)
        self._run("DELETE FROM {trash} r USING {rows} o WHERE {same}", trash=trash)  # left by an earlier round
        return self._run("INSERT INTO {trash} ({columns}) SELECT {columns} FROM {rows}", trash=trash)

    def delete_unchanged(self, digests: Set[bytes], trash: str) -> int:
        """Delete the hot, late and sealed rows that have one of the KEYS and one of the digests.

        Those that readers saw are added to the trash table, and their number is returned.
        """
        self.create_rows_table()
        self._run("CREATE TEMP TABLE delete_digests (digest bytea) ON COMMIT DROP")
        execute(self.connection, "INSERT INTO delete_digests SELECT unnest(%s::bytea[])", (list(digests),))
        execute(self.connection, "ANALYZE delete_digests")
        bypass_guard(self.connection)
        condition = self._format(
            "{within} AND {has} AND {digest} IN (TABLE pg_temp.delete_digests)", has=self._key_in_condition(KEYS)
        )
        statement = """WITH taken AS (DELETE FROM {table} r WHERE {chosen} RETURNING {columns})
                  INSERT INTO {rows} SELECT * FROM taken r WHERE {is_seen}"""
        hot = self.dataset.hot_table
        has_table = self.hot_table == hot
        if sealed := self.sealed_table():
            is_hidden = self._key_in_condition(hot) if has_table else sql.SQL("false")
            partitions.block_writes(self.connection, sealed)  # an interrupted seal by rows has not done so yet
            execute_format(self.connection, "ALTER TABLE {} DISABLE TRIGGER sealed_rows", sealed)
            self._run(statement, table=sealed, chosen=condition, is_seen=sql.SQL("NOT ") + is_hidden)
            execute_format(self.connection, "ALTER TABLE {} ENABLE TRIGGER sealed_rows", sealed)
        if has_table:
            self._run(statement, table=hot, chosen=condition, is_seen=sql.SQL("true"))
        return self._copy_to_trash(trash)

    def sealed_table(self) -> str | None:
        """Return the name of the unit's sealed partition, if it has one."""
        partition = partitions.find_partition(
            self.connection, self.dataset, partitions.sealed_parent(self.dataset.name), self.unit
        )
        return partition.name if partition else None

    def has_hot_rows(self) -> bool:
        """Return whether the hot table has a row of the unit."""
        return bool(fetch_value(self.connection, self._format("SELECT EXISTS (SELECT FROM {hot} WHERE {within})")))

    def insert_absent(self, trash: str, sources: Mapping[str, str], defaults: Mapping[str, str | None]) -> int:
        """Insert a trash table's rows into the hot table, except for KEYS and the keys that it has; return how many.

        `sources` and `defaults` are as for `late_rows.return_rows`. Triggers that could change the rows do not fire.

        Raises:
            PermanentError: a row conflicts with one that has another key.
        """
        generated_kinds = partitions.generated_kinds(self.connection, partitions.hot_parent(self.dataset))
        values: dict[str, sql.Composable] = {name: sql.Literal(text) for name, text in defaults.items()}
        values |= {name: sql.Identifier("r", name) for name in sources}
        columns = [name for name in values if not generated_kinds[name]]
        aliases = [sql.SQL("{} AS {}").format(*map(sql.Identifier, (old, new))) for new, old in sources.items()]
        absent_rows = self._format(
            "(SELECT {renamed} FROM {trash}) r WHERE NOT {is_stored} AND NOT {is_hot}",
            renamed=sql.SQL(", ").join(aliases),
            trash=trash,
            is_stored=self._key_in_condition(KEYS),
            is_hot=self._hot_key_condition(),
        )
        bypass_guard(self.connection)
        self._run("ANALYZE {keys}")
        if moves_by_rows(self.connection, self.dataset):
            return copy_rows_back(
                self.connection, absent_rows, self.dataset, {name: name for name in sources}, defaults
            )
        with ExitStack() as stack:
            for part in partitions.list_partitions(self.connection, self.dataset, partitions.hot_parent(self.dataset)):
                if not (part.is_bounded and part.begin and part.end) or (
                    part.begin < self.unit.end and self.unit.begin < part.end
                ):
                    stack.enter_context(without_triggers(self.connection, part.name, BEFORE_INSERT_ROW))
            count = self._run(
                """INSERT INTO {hot} ({filled}) OVERRIDING SYSTEM VALUE SELECT {values} FROM {absent}
                   ON CONFLICT DO NOTHING""",
                filled=column_list(columns),
                values=sql.SQL(", ").join(values[name] for name in columns),
                absent=absent_rows,
            )
            execute(self.connection, "SET CONSTRAINTS ALL IMMEDIATE")  # pending checks forbid enabling a trigger
        if refused_count := fetch_value(
            self.connection, self._format("SELECT count(*) FROM {absent}", absent=absent_rows)
        ):
            cause = f"{plural(refused_count, 'row')} of {trash} would violate a unique or exclusion constraint"
            hint = "No row of this unit was given back. Change or delete the conflicting rows, and undo again."
            raise errors.PermanentError("undo", self.unit.name, cause, hint)
        return count

    def drop_stage(self, *stages: str) -> None:
        """Drop stage tables that the delete has made and no longer needs."""
        for stage in stages:
            partitions.drop(self.connection, stage)
