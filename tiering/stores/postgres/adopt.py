"""Move rows out of the late partition as if nothing had happened: they are the same rows, in another table.

To triggers and to whoever follows the server's log (subscribers, Debezium) such a move would be a DELETE, and an INSERT
into a table that they do not know. So triggers rest meanwhile, and where the log is followed, the rows move outside it.
Functions join the caller's transaction.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Unit
from tiering.stores.postgres import partitions as tables
from tiering.stores.postgres.connection import execute, fetch, identifier, names
from tiering.stores.postgres.partitions import regclass

_ENABLED = {"O": "ENABLE", "R": "ENABLE REPLICA", "A": "ENABLE ALWAYS"}


def has_late_rows(connection: Connection, unit: Unit, time_column: str) -> bool:
    """Tell whether rows of a unit are in its dataset's late partition."""
    late, within = identifier(tables.late_partition(unit.dataset)), tables.within(unit, time_column)
    return bool(fetch(connection, sql.SQL("SELECT 1 FROM {} WHERE {} LIMIT 1").format(late, within)))


def adopt_rows(connection: Connection, table: str, unit: Unit, time_column: str) -> int:
    """Move the unit's rows from its dataset's late partition into a table that is attached to nothing yet.

    The caller has the table's parent-to-be to itself (locks.py), or a reader could find the rows in neither table. Rows
    committed later stay for the next time.

    Raises:
        SchemaMismatch: a publication names the late partition itself, so that its subscribers would lose the rows.
    """
    if not has_late_rows(connection, unit, time_column):
        return 0
    late, within = tables.late_partition(unit.dataset), tables.within(unit, time_column)
    listed = names([name for name, kind in tables.generated_kinds(connection, table).items() if not kind])
    with _without_triggers(connection, late), _unlogged(connection, late, table):
        return execute(
            connection,
            sql.SQL(
                "WITH taken AS (DELETE FROM {} WHERE {} RETURNING *) INSERT INTO {} ({}) OVERRIDING SYSTEM VALUE "
                "SELECT {} FROM taken"
            ).format(identifier(late), within, identifier(table), listed, listed),
        )


@contextlib.contextmanager
def _unlogged(connection: Connection, late: str, table: str) -> Iterator[None]:
    """Keep what happens to two tables out of the server's log, if anybody reads changes from it.

    At the end both are in the log again, as whole tables, which nobody is told of: they are as safe as before. This
    writes both once more, so it is done only where there is a reader.
    """
    if not fetch(
        connection,
        """SELECT 1 FROM pg_replication_slots
           WHERE slot_type = 'logical' AND database = current_database() LIMIT 1""",
    ):
        yield
        return
    _refuse_publications(connection, late)
    alter = sql.SQL("ALTER TABLE {} SET {}")
    for name in (late, table):
        execute(connection, alter.format(identifier(name), sql.SQL("UNLOGGED")))
    yield
    for name in (late, table):
        execute(connection, alter.format(identifier(name), sql.SQL("LOGGED")))


def _refuse_publications(connection: Connection, late: str) -> None:
    """Refuse publications that name the late partition: the server lets no table out of its log that has one."""
    publications = fetch(
        connection,
        """SELECT quote_ident(pubname) FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid
           WHERE r.prrelid = to_regclass(%s) ORDER BY 1""",
        (regclass(late),),
    )
    if publications:
        parent = late.removesuffix("_late")
        raise errors.SchemaMismatch(
            "move late rows of",
            late,
            f"subscribers of {', '.join(name for (name,) in publications)} would be told that the rows are deleted",
            f"Publish the table, not its partition: ALTER PUBLICATION {publications[0][0]} DROP TABLE {late}; "
            f"ALTER PUBLICATION {publications[0][0]} ADD TABLE {parent}. Until then the rows stay, and are found.",
        )


@contextlib.contextmanager
def _without_triggers(connection: Connection, table: str) -> Iterator[None]:
    """Let a table's triggers rest, those from its parent among them; an error rolls that back with all else."""
    triggers = fetch(
        connection,
        """SELECT t.tgname, t.tgenabled FROM pg_trigger t LEFT JOIN pg_constraint c ON c.oid = t.tgconstraint
           WHERE t.tgrelid = to_regclass(%s) AND t.tgenabled <> 'D' AND coalesce(c.contype, 't') = 't'
             AND (NOT t.tgisinternal OR t.tgparentid <> 0)""",
        (regclass(table),),
    )
    alter = sql.SQL("ALTER TABLE {} {} TRIGGER {}")
    for name, _ in triggers:
        execute(connection, alter.format(identifier(table), sql.SQL("DISABLE"), sql.Identifier(name)))
    yield
    for name, mode in triggers:
        execute(connection, alter.format(identifier(table), sql.SQL(_ENABLED[mode]), sql.Identifier(name)))
