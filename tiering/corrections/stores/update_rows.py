"""Run the SQL of `tiering update` in the hot database, within the caller's transaction.

The selected rows of every tier are loaded into a temporary table, where PostgreSQL computes their new values. The
changed rows are then saved in a *trash table*, one for each time range. That table makes an undo possible, and shows
exactly which rows have been updated.

For each changed row, the trash table stores the new row, the old values, and the id of the move whose commit applies
the change. The id is 0 if the row changes in the same transaction. If an undo has to skip some rows of a time range,
the restored rows get the id -1, so that only the skipped rows still count as changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.corrections.stores.postgres import KEYS, ROWS, UnitRows
from tiering.corrections.stores.update_checks import NEW_ROW, RowChange, assignments_sql, map_statement_errors
from tiering.corrections.stores.update_triggers import suppress_triggers
from tiering.model import Column, Fingerprint
from tiering.stores.postgres import late_guard, partitions
from tiering.stores.postgres.connection import column_list, execute, fetch, fetch_value, identifier, owner_settings
from tiering.stores.postgres.copy import stream_table
from tiering.stores.postgres.fingerprint import fingerprint
from tiering.stores.postgres.owner_triggers import without_triggers
from tiering.stores.postgres.partitions import quote_name, regclass
from tiering.stores.postgres.time_settings import database_times, use_times

MOVE_COLUMN = '"tiering move"'
_TRASHED = '"trashed row"'
_NEW_VALUES = "pg_temp.update_values"
_CORRECT_HINT = (
    "Correct that row and run the same command again, or undo the update. To find the update's number, run `tiering "
    "undo`."
)


def old_column(column: Column) -> str:
    """Return the name of the column in which an update saves the old values of `column` for an undo."""
    return f"tiering old {column.field_id}"


@dataclass(frozen=True)
class UpdateTrash(UnitRows):
    """Updates the rows of one time range, and saves their old and new values in the table named by `trash`.

    A saved change has taken effect only if its move id is in `committed_ids`. That list contains 0, for hot rows, and
    the ids of the committed rewrites.
    """

    trash: str
    committed_ids: Sequence[int]

    def _done_condition(self) -> sql.Composable:
        if not partitions.relation_exists(self.connection, self.trash):  # an erasure drops one that it has emptied
            return sql.SQL("false")
        template = f"EXISTS (SELECT FROM {{trash}} o WHERE {{same}} AND {MOVE_COLUMN} = ANY({{ids}}))"
        return self._format(template, trash=self.trash, ids=sql.Literal(list(self.committed_ids)))

    def drop_done_keys(self) -> None:
        """Remove the rows that this update has already changed from the selection, so that no row is updated twice."""
        self._run("DELETE FROM {keys} r WHERE {is_done}", is_done=self._done_condition())

    def has_stored_keys(self) -> bool:
        """Return whether any selected key has no row in the hot database, and so must be looked for in the warm or cold
        tier.
        """
        statement = "SELECT EXISTS (SELECT FROM {keys} r WHERE NOT {is_hot})"
        return bool(fetch_value(self.connection, self._format(statement, is_hot=self._hot_key_condition())))

    def has_hidden_rows(self, move_id: int) -> bool:
        """Return whether the application has written a newer version of any row that the move `move_id` is updating."""
        if not partitions.relation_exists(self.connection, self.trash):
            return False
        template = f"SELECT EXISTS (SELECT FROM {{trash}} r WHERE {MOVE_COLUMN} = {{id}} AND {{is_hot}})"
        statement = self._format(template, trash=self.trash, id=sql.Literal(move_id), is_hot=self._hot_key_condition())
        return bool(fetch_value(self.connection, statement))

    def update_hot_rows(self, change: RowChange) -> int:
        """Update the selected rows in the hot database, including rows whose move has begun, and return their
        number.
        """
        count = 0
        self._create_rows_with_old_values(change)
        late_guard.bypass_guard(self.connection)
        if sealed := self.sealed_table():
            # This also waits for a writer who is copying a sealed row's other values into a late row.
            partitions.lock_table(self.connection, sealed, "ACCESS EXCLUSIVE")
            partitions.block_writes(self.connection, sealed)  # an interrupted seal by rows has not done so yet
            self._run("ALTER TABLE {table} DISABLE TRIGGER sealed_rows", table=sealed)
            is_visible = sql.SQL("NOT {}").format(self._key_in_condition(self.hot_table))
            with without_triggers(self.connection, sealed):
                count += self._update_table(change, sealed, is_visible, [column.name for column in change.columns])
            self._run("ALTER TABLE {table} ENABLE TRIGGER sealed_rows", table=sealed)
            late_guard.record_merged_rows(self.connection, ROWS, self.unit, self.dataset)
            self._run("TRUNCATE {rows}")
        if change.trigger_names and not self._has_selected_hot_rows():
            return count  # this spares the table's writers a lock
        # The table is locked before its rows. Otherwise a writer who waits for one of them would deadlock with us.
        names = [column.name for column in change.columns]
        with suppress_triggers(self.connection, self.dataset, self.unit, names, change.trigger_names):
            return count + self._update_table(change, self.hot_table, sql.SQL("true"), list(change.expressions))

    def _has_selected_hot_rows(self) -> bool:
        template = "SELECT EXISTS (SELECT FROM {hot} r WHERE {within} AND {chosen})"
        return bool(fetch_value(self.connection, self._format(template, chosen=self.selected_condition())))

    def _update_table(self, change: RowChange, table: str, is_visible: sql.Composable, names: Sequence[str]) -> int:
        """Lock and update the selected rows of one table, and return their number.

        If a row is being written, the lock yields its newest version, as in any UPDATE.
        """
        is_loaded = self._run(
            """INSERT INTO {rows} ({columns}) SELECT {columns} FROM {table} r
               WHERE {within} AND {chosen} AND {is_visible} FOR NO KEY UPDATE OF r""",
            table=table,
            chosen=self.selected_condition(),
            is_visible=is_visible,
        )
        count = self._change_rows(change, move_id=0) if is_loaded else 0
        if count:
            update = """UPDATE {table} r SET ({names}) = (SELECT {names} FROM {rows} o WHERE {same})
                        WHERE {within} AND {is_listed}"""
            self._run("CREATE INDEX ON {rows} ({key})")
            with map_statement_errors(self.dataset, _CORRECT_HINT), database_times(self.connection):
                self._run(update, table=table, names=column_list(names), is_listed=self._key_in_condition(ROWS))
        return count

    def update_stored_rows(
        self, change: RowChange, source: Connection, rows: sql.Composable, live: Sequence[Column], move_id: int
    ) -> int:
        """Compute the new values for moved rows that are read from `source`, and return the number of changed rows.

        The old and new values are saved for an undo. The new rows also stay in a temporary table for
        `copy_with_new_values`.
        """
        self._create_rows_with_old_values(change)
        stream_table(source, rows, self.connection, identifier(ROWS), live)
        self._run("ANALYZE {rows}")
        self._run("DELETE FROM {rows} r WHERE {is_hot}", is_hot=self._hot_key_condition())
        self._run("DELETE FROM {rows} r WHERE {is_done}", is_done=self._done_condition())
        count = self._change_rows(change, move_id)
        # A late write may omit a column that no row of the unit uses. That may no longer be so.
        late_guard.record_merged_rows(self.connection, ROWS, self.unit, self.dataset)
        return count

    def _create_rows_with_old_values(self, change: RowChange) -> None:
        # CASE gives a domain's base type, which accepts NULL until the old value is filled in.
        old_value = sql.SQL("CASE WHEN true THEN {} END AS {}")
        old_values = [old_value.format(sql.Identifier(c.name), sql.Identifier(old_column(c))) for c in change.columns]
        create = f"""CREATE TEMP TABLE {{rows}} ON COMMIT DROP AS
                     SELECT {{columns}}, {{old}}, 0::bigint AS {MOVE_COLUMN} FROM {{hot}} WITH NO DATA"""
        self._run(create, old=sql.SQL(", ").join(old_values))

    def _change_rows(self, change: RowChange, move_id: int) -> int:
        """Update the rows in the temporary table, check the constraints, and save the old and new values for an undo.

        Rows that do not satisfy the condition are first removed from the temporary table. Return the number of updated
        rows.
        """
        alias = quote_name(self.dataset.name)
        old_values = {old_column(column): quote_name(column.name) for column in change.columns}
        assignments = f"{assignments_sql({**change.expressions, **old_values})}, {MOVE_COLUMN} = {move_id:d}"
        with map_statement_errors(self.dataset, _CORRECT_HINT):
            with owner_settings(self.connection), use_times(self.connection, change.times):
                execute(self.connection, f"DELETE FROM {ROWS} {alias} WHERE (\n{change.condition}\n) IS NOT TRUE")
                count = execute(self.connection, f"UPDATE {ROWS} {alias} SET {assignments}")
            if change.generated:
                execute(self.connection, f"UPDATE {ROWS} SET {assignments_sql(change.generated)}")
            with database_times(self.connection):
                first_violation = f"SELECT min({change.violation_sql}) FROM {ROWS} {quote_name(NEW_ROW)}"
                position = fetch_value(self.connection, first_violation)
        if position is not None:
            cause = f"an updated row violates {list(change.violations)[position]}"
            raise errors.RowsRefused("update", self.unit.name, cause, _CORRECT_HINT)
        # It is created even for no row, so that an undo can tell a rewrite without changes from lost trash.
        if not partitions.relation_exists(self.connection, self.trash):
            # Without a replica identity, a publication FOR ALL TABLES forbids the DELETE of an erasure.
            create = """CREATE TABLE {trash} AS TABLE {rows} WITH NO DATA; CREATE INDEX ON {trash} ({key});
                        ALTER TABLE {trash} REPLICA IDENTITY FULL"""
            self._run(create, trash=self.trash)
        self._run("INSERT INTO {trash} TABLE {rows}", trash=self.trash)
        return count

    def fingerprint_difference(self, change: RowChange, compared: Sequence[Column]) -> Fingerprint:
        """Return the difference that the new values make to the table's checksum, for the columns in `compared`."""
        values = [quote_name(name) for name in self.key]
        values += [f"{quote_name(old_column(c))}::{c.pg_type} AS {quote_name(c.name)}" for c in change.columns]
        old_rows = sql.SQL(f"(SELECT {', '.join(values)} FROM {ROWS}) old_rows")
        after = fingerprint(self.connection, identifier(ROWS), compared, self.key)
        return after - fingerprint(self.connection, old_rows, compared, self.key)

    def copy_with_new_values(
        self, warm: Connection, rows: sql.Composable, stage: str, stored: Sequence[Column], changed: Sequence[Column]
    ) -> int:
        """Copy `rows` to a staging table in the warm database, replacing the changed columns with their new values."""
        columns = [column for column in stored if column.name in self.key] + list(changed)
        create = "CREATE TEMP TABLE {table} ON COMMIT DROP AS SELECT {names} FROM {stage} WITH NO DATA"
        names = [column.name for column in columns]
        execute(warm, self._format(create, table=_NEW_VALUES, names=column_list(names), stage=stage))
        stream_table(self.connection, identifier(ROWS), warm, identifier(_NEW_VALUES), columns)
        values = []
        for column in stored:
            template = "CASE WHEN o.ctid IS NULL THEN r.{0} ELSE o.{0} END" if column.name in names else "r.{0}"
            values.append(sql.SQL(template).format(sql.Identifier(column.name)))
        insert = self._format(
            "INSERT INTO {stage} ({names}) SELECT {values} FROM (SELECT * FROM {old}) r LEFT JOIN {new} o ON {same}",
            stage=stage,
            names=column_list([column.name for column in stored]),
            values=sql.SQL(", ").join(values),
            old=rows,
            new=_NEW_VALUES,
        )
        return execute(warm, insert)

    def read_pending_keys(self, keys: Iterable[bytes], trashes: Iterable[UpdateTrash]) -> set[bytes]:
        """Return the keys of the rows that have not been updated yet, according to the records in `trashes`.

        The records of every time range count, because the application may have changed a row's time since it was
        updated.
        """
        names = self.key
        # If the table's own key lacks the time, a row stays the same row when the application changes its time.
        if self.dataset.table_key and partitions.unique_key_covers(
            self.connection, self.hot_table, self.dataset.table_key
        ):
            names = self.dataset.table_key
        self.load_keys(self.hot_table, keys)
        self._run("CREATE INDEX ON {keys} ({names})", names=column_list(names))
        delete = (
            f"DELETE FROM {{keys}} r USING {{trash}} o WHERE ({{old}}) = ({{new}}) AND {MOVE_COLUMN} = ANY({{ids}})"
        )
        for other in trashes:
            if partitions.relation_exists(self.connection, other.trash):
                ids = sql.Literal(list(other.committed_ids))
                self._run(delete, trash=other.trash, old=column_list(names, "o"), new=column_list(names, "r"), ids=ids)
        return self.read_keys(KEYS)

    def read_recorded_keys(self, names: Sequence[str]) -> set[bytes]:
        """Return the keys of the rows that the update has changed. `names` are the key columns' names in the saved
        rows.
        """
        template = f"(SELECT {{names}} FROM {{trash}} WHERE {MOVE_COLUMN} = ANY({{ids}}))"
        aliases = [sql.SQL("{} AS {}").format(*map(sql.Identifier, pair)) for pair in zip(names, self.key, strict=True)]
        ids = sql.Literal(list(self.committed_ids))
        return self.read_keys(self._format(template, names=sql.SQL(", ").join(aliases), trash=self.trash, ids=ids))

    def mark_restored(self, keys: Iterable[bytes], names: Sequence[str]) -> None:
        """Record that an undo has restored these rows. `names` are the key columns' names in the saved rows."""
        self.load_keys(self.hot_table, keys)
        update = f"UPDATE {{trash}} o SET {MOVE_COLUMN} = -1 FROM {{keys}} r WHERE ({{old}}) = ({{new}})"
        self._run(update, trash=self.trash, old=column_list(names, "o"), new=column_list(self.key, "r"))

    def describe_recorded_keys(self, names: Sequence[str]) -> list[dict[str, str]]:
        """Return the key of each row that is still updated, as a dictionary from column name to text, for display.

        `names` are the key columns' names in the saved rows.
        """
        texts = ", ".join(f"{quote_name(name)}::text" for name in names)
        template = f"SELECT {{texts}} FROM {{trash}} r WHERE {MOVE_COLUMN} = ANY({{ids}}) ORDER BY {{names}}"
        ids = sql.Literal(list(self.committed_ids))
        select = self._format(template, texts=sql.SQL(texts), trash=self.trash, ids=ids, names=column_list(names, "r"))
        return [dict(zip(self.key, row, strict=True)) for row in fetch(self.connection, select)]

    def restored_sql(self, live: Sequence[Column], sources: Mapping[str, str], names: Sequence[str]) -> str:
        """Return a SQL condition that is true for updated rows whose columns `names` have their old values again.

        `sources` maps the table's column names to their names in the saved rows.
        """
        compared = [column for column in live if column.name in names]
        return self.replay_sql(compared, sources, (), is_backwards=False)[1]

    def replay_sql(
        self, live: Sequence[Column], sources: Mapping[str, str], names: Sequence[str], *, is_backwards: bool
    ) -> tuple[dict[str, str], str]:
        """Return the SET expressions and WHERE condition that repeat a saved update, or that undo it if `is_backwards`.

        A row is changed only if it equals its saved version in every column. `sources` maps the table's column names to
        their names in the saved rows, and `names` are the columns to set.
        """
        alias = quote_name(self.dataset.name)
        trash_names = {name for name, _, _ in partitions.described_columns(self.connection, self.trash)}
        before = {}
        after = {}
        for column in live:
            if column.name in sources:
                old_name = old_column(column) if old_column(column) in trash_names else sources[column.name]
                before[column.name] = f"{_TRASHED}.{quote_name(old_name)}::{column.pg_type}"
                after[column.name] = f"{_TRASHED}.{quote_name(sources[column.name])}::{column.pg_type}"
        expected, wanted = (after, before) if is_backwards else (before, after)
        tests = [f"{_TRASHED}.{quote_name(sources[name])} = {alias}.{quote_name(name)}" for name in self.key]
        tests.append(f"{MOVE_COLUMN} IN ({', '.join(map(str, self.committed_ids))})")
        recorded = f"FROM {regclass(self.trash)} {_TRASHED} WHERE {' AND '.join(tests)}"
        present = ", ".join(f"{alias}.{quote_name(name)}" for name in expected)
        is_equal = f'ROW({", ".join(expected.values())})::text = ROW({present})::text COLLATE "C"'
        expressions = {name: f"SELECT {wanted[name]} {recorded}" for name in names}
        return expressions, f"EXISTS (SELECT {recorded} AND {is_equal})"
