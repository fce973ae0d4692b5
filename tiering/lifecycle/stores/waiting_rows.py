"""Read, correct and delete the rows that `tiering untier` has not yet put back into the application's tables.

These rows wait in the time range's holding table, and in the `_late` table of each child dataset. All methods use the
caller's transaction. In SQL conditions, each table has its dataset's name as its alias.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset, Unit
from tiering.model.time_settings import TIERING_TIMES, TimeSettings
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute, execute_format, fetch, fetch_value, identifier
from tiering.stores.postgres.rows import sealed
from tiering.stores.postgres.rows.children import columns_equal, foreign_key
from tiering.stores.postgres.rows.transfer import ctid_condition, same_row_hint
from tiering.stores.postgres.time_settings import use_times

ALL_ROWS = sql.SQL("true")


@dataclass(slots=True)
class WaitingRows:
    """Reads and changes the rows of one time range, and their child rows, that are waiting to return to the hot tables.

    It also counts the rows that it has changed or removed, by dataset.

    Attributes:
        trash_number: Makes the names of the tables for removed rows unique. It is only needed for changes.
        times: The time zone and date style in which the user's conditions and assignments are evaluated.
    """

    connection: Connection
    unit: Unit
    sealed_table: str
    trash_number: int = 0
    times: TimeSettings = TIERING_TIMES
    trash_tables: dict[str, str] = field(default_factory=dict)
    removed_counts: Counter[str] = field(default_factory=Counter)
    changed_counts: Counter[str] = field(default_factory=Counter)

    def count(self, dataset: Dataset, where: sql.Composable = ALL_ROWS) -> int:
        """Count the rows of a dataset that are waiting to return to the hot table and match `where`."""
        return int(self._fetch(sql.SQL("SELECT count(*) ") + self._from(dataset, where))[0][0])

    def read(
        self, dataset: Dataset, columns: Sequence[str], where: sql.Composable, limit: int | None
    ) -> list[tuple[str | None, ...]]:
        """Read matching rows in key order, as PostgreSQL's text."""
        select = sql.SQL("SELECT {} {} ORDER BY {} LIMIT {}")
        order = column_list(dataset.key, dataset.name), sql.Literal(limit)
        # The rows are selected first, because only the condition is evaluated in the owner's time zone.
        positions = self._fetch(select.format(sql.SQL("ctid"), self._from(dataset, where), *order))
        selected = self._from(dataset, ctid_condition([ctid for (ctid,) in positions]))
        texts = sql.SQL(", ").join(sql.SQL("{}::text").format(sql.Identifier(name)) for name in columns)
        return fetch(self.connection, select.format(texts, selected, *order))

    def remove(self, dataset: Dataset, where: sql.Composable) -> None:
        """Delete the waiting rows that match `where`, and their child rows, keeping a copy until the next cleanup."""
        if not self.count(dataset, where):
            return
        trash = self._create_trash(dataset)
        move = sql.SQL('WITH "Removed" AS (DELETE {} RETURNING *) INSERT INTO {} TABLE "Removed"')
        self.removed_counts[dataset.name] += self._write(move.format(self._from(dataset, where), trash))
        for child in dataset.children:
            has_removed_parent = sql.SQL("EXISTS (SELECT FROM {} {} WHERE {})")
            self.remove(child, has_removed_parent.format(trash, sql.Identifier(dataset.name), self._link(child)))

    def require_no_surviving_parent(self, dataset: Dataset, where: sql.Composable) -> None:
        """Raise PermanentError if removing these rows would take child rows from a row in the application's tables."""
        if not self.count(dataset, sql.SQL("({}\n) AND {}").format(where, self._has_claimed_child(dataset))):
            return
        children = ", ".join(child.name for child in dataset.children)
        cause = f"your tables have a row with the same key, which would lose the withheld child rows in {children}"
        repair = f"{same_row_hint(dataset)} Then run `tiering untier {dataset.name}`. " if not dataset.parent else ""
        hint = (
            f"{repair}If the child rows belong only to the withheld row, drop them first, with `tiering withheld "
            f"{dataset.children[0].name} --where CONDITION --drop` and likewise for any other child table."
        )
        raise errors.PermanentError("drop withheld rows of", self.unit.name, cause, hint)

    def correct(self, dataset: Dataset, assignments: sql.Composable, where: sql.Composable) -> None:
        """Update the waiting rows that match `where`, keeping a copy of their old versions.

        Raises:
            BadArgument: A child row would lose its parent, and could then never be put back. The caller must roll back.
        """
        if not self.count(dataset, where):
            return
        # Some children may have no waiting parent already, so only an increase is refused.
        parentless_count = self._count_parentless(dataset)
        trash = self._create_trash(dataset)
        self._execute(sql.SQL("INSERT INTO {} SELECT * {}").format(trash, self._from(dataset, where)))
        self._update(dataset, assignments, where)
        if self._count_parentless(dataset) > parentless_count:
            cause = "this change would separate child rows from their parent rows"
            hint = (
                "Instead, change the newer row in your table that uses the same key. Or export the withheld rows "
                "with `tiering withheld DATASET --out FILE`, once for this dataset and once for each of its "
                f"children. Then drop those rows and their children with `tiering withheld {dataset.name} --where "
                "CONDITION --drop`."
            )
            raise errors.BadArgument("correct withheld rows of", dataset.name, cause, hint)

    def _has_claimed_child(self, dataset: Dataset) -> sql.Composable:
        """Return a SQL condition that is true if a descendant of a row also refers to a row in the application's table.

        That happens when the application writes a moved row again.
        """
        tests: list[sql.Composable] = [sql.SQL("false")]
        for child in dataset.children:
            key = foreign_key(self.connection, child)
            is_claimed = sql.SQL('{} AND (EXISTS (SELECT FROM {} "Newer" WHERE {}) OR {})').format(
                self._link(child),
                identifier(dataset.table),
                columns_equal("Newer", key.referenced, child.name, key.columns),
                self._has_claimed_child(child),
            )
            tests.append(sql.SQL("EXISTS (SELECT {})").format(self._from(child, is_claimed)))
        return sql.SQL("({})").format(sql.SQL(" OR ").join(tests))

    def _count_parentless(self, dataset: Dataset) -> int:
        count = 0
        statement = sql.SQL("SELECT count(*) FROM {} WHERE NOT EXISTS (SELECT {})")
        for child in (dataset, *dataset.children):
            if child.parent:
                parents = self._from(child.parent, self._link(child))
                count += fetch_value(self.connection, statement.format(self._aliased(child), parents))
        return count

    def _link(self, child: Dataset) -> sql.Composed:
        assert child.parent is not None
        key = foreign_key(self.connection, child)
        parent = child.parent
        columns = [*key.columns, child.time_column]
        referenced = [*key.referenced, parent.time_column]
        return columns_equal(child.name, columns, parent.name, referenced)

    def _table(self, dataset: Dataset) -> str:
        return partitions.late_partition(self.connection, dataset) if dataset.parent else self.sealed_table

    def _aliased(self, dataset: Dataset) -> sql.Composed:
        return sql.SQL("{} {}").format(identifier(self._table(dataset)), sql.Identifier(dataset.name))

    def _where(self, dataset: Dataset, where: sql.Composable) -> sql.Composed:
        # The line breaks end a comment in the owner's SQL.
        return sql.SQL("\nWHERE {} AND ({}\n)").format(partitions.unit_condition(self.unit, dataset), where)

    def _from(self, dataset: Dataset, where: sql.Composable) -> sql.Composed:
        return sql.SQL("FROM ") + self._aliased(dataset) + self._where(dataset, where)

    def _update(self, dataset: Dataset, assignments: sql.Composable, where: sql.Composable) -> None:
        update = sql.SQL("UPDATE {} SET {}").format(self._aliased(dataset), assignments)
        self.changed_counts[dataset.name] += self._write(update + self._where(dataset, where))

    def _fetch(self, statement: sql.Composable) -> list[tuple[Any, ...]]:
        with use_times(self.connection, self.times):
            return fetch(self.connection, statement)

    def _execute(self, statement: sql.Composable) -> int:
        with use_times(self.connection, self.times):
            return execute(self.connection, statement)

    def _write(self, statement: sql.Composable) -> int:
        # The seal is lifted and restored within the transaction, so no other session sees the table unsealed.
        sealed.allow_writes(self.connection, self.sealed_table)
        count = self._execute(statement)
        partitions.block_writes(self.connection, self.sealed_table)
        return count

    def _create_trash(self, dataset: Dataset) -> sql.Identifier:
        if dataset.name not in self.trash_tables:
            trash = partitions.trash_table(replace(self.unit, dataset=dataset.name), self.trash_number, "deleted")
            # Under a publication FOR ALL TABLES, a table without a replica identity refuses UPDATE and DELETE.
            create = "CREATE TABLE {0} (LIKE {1}); ALTER TABLE {0} REPLICA IDENTITY FULL"
            execute_format(self.connection, create, trash, self._table(dataset))
            self.trash_tables[dataset.name] = trash
        return identifier(self.trash_tables[dataset.name])


@contextmanager
def reject_bad_sql(operation: str, dataset: Dataset) -> Iterator[None]:
    """Raise BadArgument if PostgreSQL rejects the user's `--where` condition or `--set` assignments in the `with`
    block.
    """
    try:
        yield
    except (psycopg2.ProgrammingError, psycopg2.DataError, psycopg2.IntegrityError) as exc:
        hint = (
            "Write --where and --set as in an UPDATE of the table. A row's time must stay within the time range "
            "(unit) that the row is in."
        )
        raise errors.BadArgument(operation, dataset.name, str(exc.diag.message_primary), hint) from None
