"""Create and manage the temporary tables that stand in for tiered tables when PostgreSQL runs a query.

Their columns are read from the catalog, so the real tables are not locked.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset
from tiering.stores.postgres.connection import column_list, execute_format, fetch, fetch_value
from tiering.stores.postgres.partitions import regclass

INDEX_COLUMNS_MAX = 32


@dataclass(frozen=True, slots=True)
class TempColumn:
    """A column of a temporary table.

    Attributes:
        collate: The column's COLLATE clause, or an empty string.
        is_bytewise: Whether two values of the column are equal only if their bytes are equal.
    """

    name: str
    pg_type: str
    collate: str
    is_bytewise: bool


@dataclass(frozen=True, slots=True)
class TempTable:
    """A PostgreSQL temporary table that stands in for a tiered table during a query, with rows from all tiers.

    Attributes:
        time_name: The name under which the statement reads the time column, if that is not the column's own.
        hidden_table: Another table to which PostgreSQL would have resolved the name.
    """

    connection: Connection
    dataset: Dataset
    name: str
    columns: Sequence[TempColumn]
    time_name: str | None = None
    hidden_table: str | None = None

    @property
    def relation(self) -> str:
        """The table's schema-qualified name."""
        return f"pg_temp.{self.name}"

    def create(self) -> None:
        """Create the empty temporary table."""
        columns = [
            sql.Identifier(column.name) + sql.SQL(f" {column.pg_type}{column.collate}") for column in self.columns
        ]
        execute_format(self.connection, "CREATE TABLE {} ({})", self.relation, sql.SQL(", ").join(columns))

    def create_as_live_view(self) -> None:
        """Create a temporary view instead of the temporary table, with the same name, columns and collations.

        The view selects from `live.<dataset>`, which combines all tiers. The setting `tiering.cold_rows` is cleared,
        because the role's default value may omit cold rows.
        """
        values = [sql.Identifier(column.name) + sql.SQL(column.collate) for column in self.columns]
        create = "SET tiering.cold_rows = ''; CREATE VIEW {} AS SELECT {} FROM {}"
        execute_format(self.connection, create, self.relation, sql.SQL(", ").join(values), f"live.{self.dataset.name}")

    def rename(self, name: str) -> TempTable:
        """Rename the table, and return a TempTable with the new name."""
        execute_format(self.connection, "ALTER TABLE {} RENAME TO {}", self.relation, sql.Identifier(name))
        return replace(self, name=name)

    def rename_column(self, name: str, new_name: str) -> None:
        """Rename a column in the database only. A saved statement keeps referring to that column."""
        names = map(sql.Identifier, (name, new_name))
        execute_format(self.connection, "ALTER TABLE {} RENAME {} TO {}", self.relation, *names)

    def keep_columns(self, numbers: Collection[int]) -> TempTable:
        """Drop all columns except those with these 1-based numbers, and return the updated TempTable.

        PostgreSQL refuses to drop a column that the statement uses.
        """
        kept = [column for number, column in enumerate(self.columns, 1) if number in numbers] or self.columns[:1]
        if drops := [sql.SQL("DROP ") + sql.Identifier(column.name) for column in self.columns if column not in kept]:
            execute_format(self.connection, "ALTER TABLE {} {}", self.relation, sql.SQL(", ").join(drops))
        return replace(self, columns=kept)

    def copy_primary_key(self) -> None:
        """Give the temporary table the same primary key as the real table, if that table has one.

        The time column must have its `time_name`.
        """
        if key := self._list_indexed_columns("indisprimary AND attnum = ANY (indkey[0:indnkeyatts - 1])"):
            key = [self.time_name or name if name == self.dataset.time_column else name for name in key]
            execute_format(self.connection, "ALTER TABLE {} ADD PRIMARY KEY ({})", self.relation, column_list(key))

    def copy_indexes(self) -> None:
        """Index the temporary table on each column that is the first column of a B-tree index of the real table."""
        is_btree = "(SELECT amname FROM pg_class c JOIN pg_am a ON a.oid = relam WHERE c.oid = indexrelid) = 'btree'"
        indexed = self._list_indexed_columns(f"attnum = indkey[0] AND indpred IS NULL AND {is_btree}")
        present = {column.name for column in self.columns}
        for name in present.intersection(indexed):
            self.create_index([name])

    def _list_indexed_columns(self, condition: str) -> list[str]:
        listing = f"""SELECT attname FROM pg_index JOIN pg_attribute ON attrelid = indrelid
                      WHERE indrelid = to_regclass(%s) AND {condition} ORDER BY attnum"""
        return [name for (name,) in fetch(self.connection, listing, (regclass(self.dataset.hot_table),))]

    def create_index(self, names: Sequence[str]) -> None:
        """Create one index on the given columns, up to INDEX_COLUMNS_MAX of them."""
        execute_format(
            self.connection, "CREATE INDEX ON {} ({})", self.relation, column_list(names[:INDEX_COLUMNS_MAX])
        )

    def analyze(self) -> None:
        """Collect statistics for the planner, from a small sample."""
        execute_format(self.connection, "SET default_statistics_target = 20; ANALYZE {}", self.relation)

    def truncate(self) -> None:
        """Truncate the table to free its disk space."""
        execute_format(self.connection, "TRUNCATE {}", self.relation)

    def read_size_bytes(self) -> int:
        """Return the table's size on disk, including its indexes."""
        return int(fetch_value(self.connection, "SELECT pg_total_relation_size(%s)", (regclass(self.relation),)))


def describe_columns(connection: Connection, table: str) -> list[TempColumn]:
    """Return a table's columns in order; none if it does not exist."""
    listing = """SELECT attname, format_type(atttypid, atttypmod),
                        coalesce(' COLLATE ' || c.oid::regcollation::text, ''),
                        atttypid = ANY ('{int2,int4,int8,uuid,text,varchar}'::regtype[])
                            AND collisdeterministic IS NOT FALSE
                 FROM pg_attribute LEFT JOIN pg_collation c ON c.oid = attcollation
                 WHERE attrelid = to_regclass(%s) AND attnum > 0 AND NOT attisdropped ORDER BY attnum"""
    return [TempColumn(*row) for row in fetch(connection, listing, (regclass(table),))]


def create_synonym(connection: Connection, name: str, table: str) -> None:
    """Create a temporary view, through which a statement reads a table under another name."""
    execute_format(connection, "CREATE VIEW {} AS TABLE {}", f"pg_temp.{name}", table)


def resolve_table(connection: Connection, name: str) -> str | None:
    """Look up the name of a table or view on PostgreSQL's search path, and return `schema.name`, or None.

    Tiering's own views of a dataset do not count.
    """
    listing = """SELECT nspname || '.' || relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
                 WHERE c.oid = to_regclass(quote_ident(%s)) AND relkind IN ('r', 'p', 'v', 'm', 'f')
                   AND NOT (relkind = 'v' AND nspname IN ('live', 'history'))"""
    table: str | None = fetch_value(connection, listing, (name,))
    return table
