"""Move rows out of or back into a table's default partition, without triggers or logical replication noticing.

The default partition, called the late partition here, receives rows that are written after their time range was moved
to another tier. When Tiering transfers these rows, triggers and logical decoding clients (subscribers, Debezium) would
see a DELETE, and an INSERT into an unknown table. Triggers are therefore disabled during the transfer. If a logical
replication slot exists, the tables are also made unlogged temporarily. The functions run in the caller's transaction.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset, Unit
from tiering.stores.postgres import late_guard, partitions
from tiering.stores.postgres.connection import column_list, execute, execute_format, fetch, identifier
from tiering.stores.postgres.owner_triggers import without_triggers
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.rows.catalog import moves_by_rows
from tiering.stores.postgres.rows.transfer import copy_rows_back
from tiering.stores.postgres.time_settings import database_times


def has_late_rows(connection: Connection, unit: Unit, dataset: Dataset) -> bool:
    """Return whether the default partition of a dataset's table contains rows in the given time range."""
    late_table = identifier(partitions.late_partition(connection, dataset))
    condition = partitions.unit_condition(unit, dataset)
    return bool(fetch(connection, sql.SQL("SELECT 1 FROM {} WHERE {} LIMIT 1").format(late_table, condition)))


def extract_late_rows(connection: Connection, table: str, unit: Unit, dataset: Dataset) -> int:
    """Move one time range's rows from the default partition into an unattached table, and return their number.

    The caller must hold an exclusive lock on the table's future parent. Otherwise a reader might find the rows in
    neither table. Rows that are committed later stay for the next run.

    Raises:
        SchemaMismatch: A publication lists the default partition itself, so its subscribers would lose the rows.
    """
    if not has_late_rows(connection, unit, dataset):
        return 0
    late_table = partitions.late_partition(connection, dataset)
    condition = partitions.unit_condition(unit, dataset)
    columns_sql = column_list(
        [name for name, kind in partitions.generated_kinds(connection, table).items() if not kind]
    )
    # A late writer may be waiting for the caller's lock while it holds one that is needed here. Give up before its
    # deadlock check, which would fail the writer instead.
    set_timeout = (
        "SELECT set_config('lock_timeout', (setting::integer / 2 + 1)::text, true) FROM pg_settings WHERE name = %s"
    )
    execute(connection, set_timeout, ("deadlock_timeout",))
    with (
        without_triggers(connection, late_table),
        _without_wal(connection, late_table, table),
        database_times(connection),
    ):
        count = execute(
            connection,
            sql.SQL(
                "WITH taken AS (DELETE FROM {} WHERE {} RETURNING *) INSERT INTO {} ({}) OVERRIDING SYSTEM VALUE "
                "SELECT {} FROM taken"
            ).format(identifier(late_table), condition, identifier(table), columns_sql, columns_sql),
        )
    late_guard.record_merged_rows(connection, table, unit, dataset)
    return count


def return_rows(
    connection: Connection,
    table: str,
    dataset: Dataset,
    sources: Mapping[str, str],
    initial: Mapping[str, str | None],
    unit: Unit | None = None,
) -> int:
    """Copy rows from `table` back into the application's table, skipping existing keys. Return the number copied.

    The rows go to the default partition, or to the partition for `unit` if the application has recreated it. `sources`
    maps each target column to a column of `table`. Columns that were added later get their value from `initial`, as
    text, or else their current default.
    """
    if moves_by_rows(connection, dataset):
        return copy_rows_back(connection, identifier(table), dataset, sources, initial)
    late_table = partitions.late_partition(connection, dataset)
    if unit and dataset.table and (own := partitions.find_partition(connection, dataset, dataset.table, unit)):
        late_table = own.name
    generation = partitions.generated_kinds(connection, late_table)
    values: dict[str, sql.Composable] = {name: sql.Literal(text) for name, text in initial.items()}
    values |= {name: sql.Identifier("t", source) for name, source in sources.items()}
    columns = [name for name in values if not generation[name]]
    key_matches = [
        sql.SQL("l.{} = t.{}").format(sql.Identifier(name), sql.Identifier(sources[name])) for name in dataset.key
    ]
    statement = sql.SQL(
        "INSERT INTO {0} ({1}) OVERRIDING SYSTEM VALUE SELECT {2} FROM {3} t "
        "WHERE NOT EXISTS (SELECT 1 FROM {0} l WHERE {4})"
    ).format(
        identifier(late_table),
        column_list(columns),
        sql.SQL(", ").join(values[name] for name in columns),
        identifier(table),
        sql.SQL("false") if dataset.append_only else sql.SQL(" AND ").join(key_matches),
    )
    partitions.lock_table(connection, late_table, "SHARE ROW EXCLUSIVE")
    with without_triggers(connection, late_table), _without_wal(connection, late_table), database_times(connection):
        return execute(connection, statement)


@contextlib.contextmanager
def _without_wal(connection: Connection, late_table: str, *other_tables: str) -> Iterator[None]:
    """Hide the block's changes to these tables from logical replication, by making the tables unlogged meanwhile.

    Making the tables logged again rewrites them and writes them to the WAL in full, which logical decoding ignores.
    Because that is expensive, nothing is done unless a logical replication slot exists.
    """
    slots = "SELECT 1 FROM pg_replication_slots WHERE slot_type = 'logical' AND database = current_database() LIMIT 1"
    if not fetch(connection, slots):
        yield
        return
    _reject_publications(connection, late_table)
    for name in (late_table, *other_tables):
        execute_format(connection, "ALTER TABLE {} SET UNLOGGED", name)
    yield
    for name in (late_table, *other_tables):
        execute_format(connection, "ALTER TABLE {} SET LOGGED", name)


def _reject_publications(connection: Connection, late_table: str) -> None:
    """Raise SchemaMismatch if a publication lists the default partition, because it could not then be made unlogged."""
    publications = fetch(
        connection,
        """SELECT quote_ident(pubname) FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid
           WHERE r.prrelid = to_regclass(%s) ORDER BY 1""",
        (regclass(late_table),),
    )
    if publications:
        parent = partitions.parent_table(connection, late_table)
        raise errors.SchemaMismatch(
            "move late rows of",
            late_table,
            f"subscribers of {', '.join(name for (name,) in publications)} would see the rows as deleted",
            f"Publish the table, not its partition: ALTER PUBLICATION {publications[0][0]} DROP TABLE {late_table}; "
            f"ALTER PUBLICATION {publications[0][0]} ADD TABLE {parent}. Until then the rows stay readable.",
        )
