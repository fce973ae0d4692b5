"""Run the PostgreSQL statements that delete rows and undo a delete.

The functions run in the caller's transaction, and their temporary tables are dropped when it ends.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cached_property, partial
from io import BytesIO
from typing import Any

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset, Unit
from tiering.model.text import plural
from tiering.model.time_settings import TimeSettings
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import (
    Postgres,
    column_list,
    execute,
    execute_format,
    fetch,
    fetch_value,
    identifier,
    owner_settings,
)
from tiering.stores.postgres.hypertables.compressed_writes import prepare_write
from tiering.stores.postgres.late_guard import bypass_guard
from tiering.stores.postgres.owner_triggers import INSERT, without_triggers
from tiering.stores.postgres.rows import links, transfer
from tiering.stores.postgres.rows.catalog import moves_by_rows
from tiering.stores.postgres.rows.children import hot_relation, join_ancestors
from tiering.stores.postgres.time_settings import database_times, use_times

KEYS = "pg_temp.delete_keys"
ROWS = "pg_temp.delete_rows"


def row_hash(columns: Iterable[str], alias: str, as_text: str = "{}::text") -> str:
    """Return a SQL expression for the SHA-256 of a whole row. The hash identifies the rows of a table that has no key.

    `as_text` is a SQL template that converts the row to text, independently of the user's time zone and date style.
    """
    values = ", ".join(f"{partitions.quote_name(alias)}.{partitions.quote_name(name)}" for name in sorted(columns))
    row = as_text.format(f"ROW({values})")
    return f"encode(sha256(textsend({row})), 'hex')"


def count_hot_matches(database: Postgres, dataset: Dataset, selection: str, count_max: int, times: TimeSettings) -> int:
    """Count the rows in the application's table that match a condition, stopping at `count_max`.

    `selection` has the form `alias WHERE condition`, and must be valid SQL. Return 0 if the condition fails on a row or
    the table does not exist, because the later search of all tiers reports such errors better.
    """
    rows = f"SELECT FROM {partitions.regclass(dataset.hot_table)} AS {selection} LIMIT {count_max:d}"
    try:
        with (
            database.transaction("search", dataset.name, read_only=True) as connection,
            owner_settings(connection),
            use_times(connection, times),
        ):
            return int(fetch_value(connection, f"SELECT count(*) FROM ({rows}) selected"))
    except errors.PermanentError:
        return 0


@dataclass(frozen=True)
class UnitRows:
    """Runs the SQL that deletes or restores the rows of one time range, in one PostgreSQL database.

    All statements use the alias `r` for the row being examined.

    Attributes:
        columns: The names of the columns that are saved for an undo.
        key: The names of the columns that identify a row. For a table without a key, these are all its columns.
    """

    connection: Connection
    dataset: Dataset
    unit: Unit
    columns: Sequence[str]
    key: Sequence[str]

    @cached_property
    def hot_table(self) -> str:
        """The name of the table in which to look for the dataset's hot rows. This is normally the application's table.

        If the application's table was dropped, it is Tiering's table of rows that are being moved, which holds all rows
        left in that database. For a child dataset, it is the table in which child rows wait for their own move. Rows in
        the application's child table are deleted and restored with their parents instead.
        """
        if self.dataset.parent:
            return partitions.late_partition(self.connection, self.dataset)
        return partitions.column_template(self.connection, self.dataset)

    def _run(self, template: str, **parts: str | sql.Composable) -> int:
        return execute(self.connection, self._format(template, **parts))

    def _format(self, template: str, **parts: str | sql.Composable) -> sql.Composed:
        """Build a statement from a template, supplying common placeholders such as `{hot}` and `{key}`.

        An argument that is a plain string is quoted as a table name.
        """
        dataset = self.dataset
        is_dated = self.unit.begin < self.unit.end
        shared_parts: dict[str, str | sql.Composable] = {
            "hot": self.hot_table,
            "sealed": partitions.sealed_parent(self.dataset.name),
            "keys": KEYS,
            "rows": ROWS,
            "key": column_list(self.key),
            "time": sql.Identifier(dataset.time_column),
            "hash": sql.SQL(row_hash(self.key, "r")),
            # A seal takes a row's children to other tables, so a parent that was sealed meanwhile counts as changed.
            "seal_mark": sql.Literal(b"sealed" if dataset.children and not dataset.parent else b""),
            "columns": column_list(self.columns),
            "digest": sql.SQL("sha256(textsend(ROW({})::text))").format(column_list(self.columns, "r")),
            # Unqualified, so that it applies to the innermost table, where it prunes the partitions.
            "within": partitions.unit_condition(self.unit, dataset)
            if is_dated
            else sql.SQL("({}) IS NOT TRUE").format(partitions.dated_condition(dataset)),
            "same": self._same_key_condition(),
        }
        all_parts = {name: identifier(p) if isinstance(p, str) else p for name, p in (shared_parts | parts).items()}
        return sql.SQL(template).format(**all_parts)

    def _same_key_condition(self) -> sql.Composable:
        if self.dataset.append_only:
            return sql.SQL(f"{row_hash(self.key, 'o')} = {row_hash(self.key, 'r')}")
        is_dated = self.unit.begin < self.unit.end
        names = self.key if is_dated else self.dataset.table_key or self.key  # the time may be NULL
        return sql.SQL(" AND ").join(sql.SQL("o.{0} = r.{0}").format(sql.Identifier(name)) for name in names)

    def selected_condition(self) -> sql.Composed:
        """Return a SQL condition that is true for rows whose key was loaded with `load_keys`."""
        if self.dataset.append_only:
            return self._format('EXISTS (SELECT FROM {keys} o WHERE left(o."row hash", 64) = {hash})')
        return self._key_in_condition(KEYS)

    def without_keys_of(self, table: str, relation: sql.Composable) -> sql.Composable:
        """Return a subquery for the rows of `relation` whose key is not in `table`."""
        template = "(SELECT * FROM (SELECT * FROM {relation}) r WHERE NOT {is_listed}) AS kept"
        return self._format(template, relation=relation, is_listed=self._key_in_condition(table))

    def _key_in_condition(self, table: str | sql.Composable) -> sql.Composed:
        return self._format("EXISTS (SELECT FROM {table} o WHERE {within} AND {same})", table=table)

    def _hot_key_condition(self) -> sql.Composed:
        """Return a SQL condition that is true if the hot database has a row with the same key as the row `r`."""
        return self._format(
            """EXISTS (SELECT FROM (SELECT {key} FROM {hot} UNION ALL SELECT {key} FROM {sealed}) o
                       WHERE {within} AND {same})"""
        )

    def create_keys_table(self) -> None:
        """Create an empty temporary table for row keys. `insert_absent` skips the rows whose keys the caller puts
        there.
        """
        self._run("DROP TABLE IF EXISTS {keys}")  # that of a child, in the same transaction
        self._run("CREATE TEMP TABLE {keys} ON COMMIT DROP AS SELECT {key} FROM {hot} WITH NO DATA")

    def _select_keys(self, table: str | sql.Composable) -> sql.Composed:
        values = '{time}, {hash} AS "row hash"' if self.dataset.append_only else "{key}"
        return self._format(f"SELECT {values} FROM {{table}} r", table=table)

    def load_keys(self, like: str, lines: Iterable[bytes], on_commit: str = "DROP") -> None:
        """Create the temporary table of selected keys, and fill it from lines in PostgreSQL's COPY text format."""
        statement = "CREATE TEMP TABLE {keys} ON COMMIT {action} AS {select} WITH NO DATA"
        self._run(statement, action=sql.SQL(on_commit), select=self._select_keys(like))
        with self.connection.cursor() as cursor:
            cursor.copy_expert(
                self._format("COPY {keys} FROM STDIN"), BytesIO(b"".join(line + b"\n" for line in lines))
            )
        self._run("ANALYZE {keys}")

    def _load_numbered_keys(self, lines: Sequence[bytes]) -> None:
        """Load keys as `load_keys` does, and add a column with each key's index in `lines`.

        The index is needed to identify a key, because a key's text form depends on the settings of the session that
        wrote it.
        """
        self.load_keys(self.hot_table, [])
        self._run('ALTER TABLE {keys} ADD "line number" integer')
        data = b"".join(b"%s\t%d\n" % (line, number) for number, line in enumerate(lines))
        with self.connection.cursor() as cursor:
            cursor.copy_expert(self._format("COPY {keys} FROM STDIN"), BytesIO(data))
        self._run("ANALYZE {keys}")

    def _evaluate_by_key(self, table: str, expression: str) -> list[tuple[Any, ...]]:
        """Return (line number, value of `expression`) for each row of `table` that matches a loaded key."""
        matches = 'left(o."row hash", 64) = r."row hash"' if self.dataset.append_only else "{same}"
        values = '{hash} AS "row hash"' if self.dataset.append_only else "{key}"
        template = f"""SELECT o."line number", r."row value" FROM {{keys}} o JOIN (
                           SELECT {values}, {{expression}} AS "row value" FROM {{table}} r WHERE {{within}}) r
                       ON {matches}"""
        return fetch(self.connection, self._format(template, table=table, expression=sql.SQL(expression)))

    def have_values(self, lines: Sequence[bytes], expression: str, values: Set[str]) -> bool:
        """Return whether every given key has a row in the hot database for which `expression` yields one of `values`.

        If a key has several versions, only the newest is evaluated.
        """
        self._load_numbered_keys(lines)
        newest_values: dict[int, str] = {}
        for table in (self.hot_table, partitions.sealed_parent(self.dataset.name)):  # the order in which rows move
            newest_values = dict(self._evaluate_by_key(table, expression)) | newest_values
        return all(newest_values.get(number) in values for number in range(len(lines)))

    def find_needed_keys(self, lines: Sequence[bytes]) -> dict[bytes, str]:
        """Find the given rows that other rows refer to through a foreign key. Return the constraint's name for each
        row's key.
        """
        if not (self.dataset.table and links.list_links(self.connection, self.dataset)):
            return {}
        self._load_numbered_keys(lines)
        numbers = {ctid: number for number, ctid in self._evaluate_by_key(self.hot_table, "ctid")}
        chosen = transfer.ctid_condition(list(numbers))
        needed_rows = links.find_needed_rows(self.connection, self.dataset, numbers.keys(), chosen)
        return {lines[numbers[ctid]]: key.name for ctid, key in needed_rows.items()}

    def count_hot_children(self, child: Dataset) -> int:
        """Count the rows of the application's table `child` that belong to the selected parent rows."""
        relations: dict[str, sql.Composable] = {member.name: identifier(member.table) for member in self.dataset.family}
        selected = "(SELECT * FROM {hot} r WHERE {within} AND {chosen})"
        relations[self.dataset.name] = self._format(selected, chosen=self.selected_condition())
        joins = join_ancestors(self.connection, child, relations=relations)
        return int(fetch_value(self.connection, sql.SQL("SELECT count(*) FROM {}").format(joins)))

    def read_keys(self, table: str | sql.Composable) -> set[bytes]:
        """Return the keys of all rows in a table, each as a line in PostgreSQL's COPY text format."""
        lines = BytesIO()
        with self.connection.cursor() as cursor:
            cursor.copy_expert(self._format("COPY ({select}) TO STDOUT", select=self._select_keys(table)), lines)
        return set(lines.getvalue().splitlines())

    def create_rows_table(self) -> None:
        """Create an empty temporary table with the hot table's columns, to collect the rows being changed."""
        self._run("CREATE TEMP TABLE {rows} ON COMMIT DROP AS SELECT {columns} FROM {hot} WITH NO DATA")

    def hash_rows(self) -> set[bytes]:
        """Return a hash of each selected row in the hot database, including rows whose move has begun."""
        statement = self._format(
            """SELECT {digest} FROM {hot} r WHERE {within} AND {chosen}
               UNION ALL SELECT {digest} || {seal_mark} FROM {sealed} r WHERE {within} AND {chosen}""",
            chosen=self.selected_condition(),
        )
        return {bytes(digest) for (digest,) in fetch(self.connection, statement)}

    def copy_selected_rows(self, relation: sql.Composable, into: str) -> int:
        """Copy the selected rows of `relation` to the table `into`, and return their number."""
        statement = "INSERT INTO {into} ({columns}) SELECT {columns} FROM (SELECT * FROM {relation}) r WHERE {chosen}"
        return self._run(statement, relation=relation, into=into, chosen=self.selected_condition())

    def trash_visible_rows(self, trash: str) -> int:
        """Save the collected rows in the table `trash` for an undo, and return their number.

        A row is left out if the hot table has a newer version of it, because readers never saw the older version.
        """
        if not self.dataset.append_only:
            self._run("DELETE FROM {rows} r WHERE {hidden}", hidden=self._hot_key_condition())
        return self._copy_to_trash(trash)

    def _copy_to_trash(self, trash: str, source: str = ROWS) -> int:
        run = partial(self._run, trash=trash, rows=source)
        run("CREATE TABLE IF NOT EXISTS {trash} AS SELECT {columns} FROM {rows} WITH NO DATA")
        # Without it, a publication FOR ALL TABLES forbids DELETE, also that of an erasure.
        run("ALTER TABLE {trash} REPLICA IDENTITY FULL")
        if not self.dataset.append_only:
            run("DELETE FROM {trash} r USING {rows} o WHERE {same}")  # older versions
        return run("INSERT INTO {trash} ({columns}) SELECT {columns} FROM {rows}")

    def delete_unchanged(self, digests: Set[bytes], trash: str, children: Mapping[str, UnitRows]) -> int:
        """Delete the selected rows from the hot database, unless they have changed since their hashes `digests` were
        taken.

        Rows that readers could see are saved in the table `trash` for an undo, and their number is returned. Child rows
        are deleted too: `children` maps each child table's own trash table to its rows, with parents before their
        children.
        """
        self.create_rows_table()
        self._run("CREATE TEMP TABLE delete_digests (digest bytea) ON COMMIT DROP")
        execute(self.connection, "INSERT INTO delete_digests SELECT unnest(%s::bytea[])", (list(digests),))
        execute(self.connection, "ANALYZE delete_digests")
        bypass_guard(self.connection)
        is_unchanged = "{within} AND {has} AND ({digest} || {seal_mark}) IN (TABLE pg_temp.delete_digests)"
        sealed_condition = self._format(is_unchanged, has=self.selected_condition())
        hot_condition = self._format(is_unchanged, has=self.selected_condition(), seal_mark=sql.Literal(b""))
        statement = """WITH taken AS (DELETE FROM {table} r WHERE {chosen} RETURNING {columns})
                  INSERT INTO {rows} SELECT * FROM taken r WHERE {is_seen}"""
        hot = self.hot_table
        has_table = hot != partitions.sealed_parent(self.dataset.name)
        if sealed := self.sealed_table():
            seen_condition: sql.Composable = sql.SQL("true")
            if has_table and not self.dataset.append_only:
                seen_condition = sql.SQL("NOT {}").format(self._key_in_condition(hot))
            partitions.block_writes(self.connection, sealed)  # an interrupted seal by rows has not done so yet
            execute_format(self.connection, "ALTER TABLE {} DISABLE TRIGGER sealed_rows", sealed)
            self._run(statement, table=sealed, chosen=sealed_condition, is_seen=seen_condition)
            execute_format(self.connection, "ALTER TABLE {} ENABLE TRIGGER sealed_rows", sealed)
        if children or (has_table and self.dataset.table and links.list_links(self.connection, self.dataset)):
            self._take_with_children(hot_condition, children)
        elif has_table:
            key = () if self.dataset.append_only else self.key
            for segments in prepare_write(self.connection, hot, "r", hot_condition, key):
                chosen = sql.SQL(" AND ").join([segments, hot_condition])
                self._run(statement, table=hot, chosen=chosen, is_seen=sql.SQL("true"))
        return self._copy_to_trash(trash)

    def _take_with_children(self, condition: sql.Composable, children: Mapping[str, UnitRows]) -> None:
        """Delete the matching rows from the application's table together with their child rows, saving both for an
        undo.

        Deleting them in one statement avoids triggering foreign key actions. A row is skipped if a writer has locked
        one of its children. Raises SchemaMismatch if other rows refer to the rows.
        """
        connection = self.connection
        root, *members = transfer.read_members(connection, self.dataset, ROWS)
        taken_members = [replace(member, holding_table=f"pg_temp.deleted_{member.dataset.name}") for member in members]
        for member, taken in zip(members, taken_members, strict=True):
            statement = "CREATE TEMP TABLE {taken} (LIKE {late} INCLUDING INDEXES) ON COMMIT DROP"
            self._run(statement, taken=taken.holding_table, late=member.holding_table)
        locked = fetch(connection, self._format("SELECT ctid FROM {hot} r WHERE {chosen} FOR UPDATE", chosen=condition))
        locked_rows = transfer.ctid_condition([ctid for (ctid,) in locked])
        free_rows = transfer.lock_free_rows(connection, [root, *members], locked_rows)
        if keys := links.find_keys_from_other_rows(connection, self.dataset, free_rows):
            cause = (
                "rows that are not being deleted refer to the selected rows through these foreign keys: "
                f"{', '.join(key.name for key in keys)}"
            )
            hint = f"Delete the referring rows first, or run {links.drop_constraints_hint(keys)}."
            raise errors.SchemaMismatch("delete from", self.unit.name, cause, hint)
        transfer.move_rows_out(connection, [root, *taken_members], free_rows, replaces=False)
        for (trash, child), taken in zip(children.items(), taken_members, strict=True):
            child._copy_to_trash(trash, taken.holding_table)

    def sealed_table(self) -> str | None:
        """Return the name of the read-only partition that holds the time range's rows during their move, or None."""
        partition = partitions.find_partition(
            self.connection, self.dataset, partitions.sealed_parent(self.dataset.name), self.unit
        )
        return partition.name if partition else None

    def has_hot_rows(self) -> bool:
        """Return whether the hot table contains any row of this time range."""
        return bool(fetch_value(self.connection, self._format("SELECT EXISTS (SELECT FROM {hot} WHERE {within})")))

    def insert_absent(self, trash: str, sources: Mapping[str, str], defaults: Mapping[str, str | None]) -> int:
        """Insert deleted rows from the table `trash` back into the hot table, and return their number.

        A row is skipped if its key is already in the hot table, or in the temporary table of `create_keys_table`.
        `sources` maps each column to its name in `trash`, and `defaults` has the values for columns that were added
        since. No INSERT trigger fires.

        Raises:
            PermanentError: A row violates a unique or exclusion constraint because of a row with another key.
        """
        generated_kinds = partitions.generated_kinds(self.connection, partitions.hot_parent(self.dataset))
        values: dict[str, sql.Composable] = {name: sql.Literal(text) for name, text in defaults.items()}
        values |= {name: sql.Identifier("r", name) for name in sources}
        columns = [name for name in values if not generated_kinds.get(name)]
        aliases = [sql.SQL("{} AS {}").format(*map(sql.Identifier, (old, new))) for new, old in sources.items()]
        is_hot = self._hot_key_condition()
        if self.dataset.parent:
            owner_rows = sql.SQL("(SELECT * FROM {})").format(hot_relation(self.connection, self.dataset))
            is_hot = sql.SQL("({} OR {})").format(is_hot, self._key_in_condition(owner_rows))
        absent_rows = self._format(
            "(SELECT {renamed} FROM {trash}) r WHERE NOT {is_stored} AND NOT {is_hot}",
            renamed=sql.SQL(", ").join(aliases),
            trash=trash,
            is_stored=self._key_in_condition(KEYS),
            is_hot=is_hot,
        )
        bypass_guard(self.connection)
        self._run("ANALYZE {keys}")
        if moves_by_rows(self.connection, self.dataset):
            return transfer.copy_rows_back(
                self.connection, absent_rows, self.dataset, {name: name for name in sources}, defaults
            )
        with ExitStack() as stack:
            stack.enter_context(without_triggers(self.connection, partitions.hot_parent(self.dataset), INSERT))
            for part in partitions.list_partitions(self.connection, self.dataset, partitions.hot_parent(self.dataset)):
                if not (part.is_bounded and part.begin and part.end) or (
                    part.begin < self.unit.end and self.unit.begin < part.end
                ):
                    stack.enter_context(without_triggers(self.connection, part.name, INSERT))
            stack.enter_context(database_times(self.connection))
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
            cause = (
                f"restoring {plural(refused_count, 'row')} of {trash} would violate a unique or exclusion constraint"
            )
            hint = (
                "No row of this time range was restored. Change or delete the conflicting rows in your table, and "
                "run the undo again."
            )
            raise errors.PermanentError("undo", self.unit.name, cause, hint)
        return count
