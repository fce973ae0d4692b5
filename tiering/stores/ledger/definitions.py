"""Store the definitions of datasets, and find the moved data that depends on a definition.

A definition consists of the policy keys that are needed to interpret moved rows, such as the table and the time column.
Functions join the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Collection

from psycopg2.extensions import connection as Connection

from tiering.model.definition import Definition
from tiering.stores.ledger.version import has_ledger_table
from tiering.stores.postgres.connection import execute, fetch, fetch_value
from tiering.stores.postgres.partitions import existing_relations

DEFINITIONS = "SELECT dataset, definition::text FROM tiering.dataset_definition"
_SOURCES = "SELECT dataset, max(source) FROM tiering.lake_column GROUP BY dataset"

_DEPENDENT_UNITS = """
    SELECT count(*) FROM (
        SELECT begin_at FROM tiering.unit
        WHERE dataset = %(dataset)s AND (tier = 'cold' OR (tier = 'warm' AND NOT %(in_lake)s))
        UNION SELECT begin_at FROM tiering.move
        WHERE dataset = %(dataset)s AND state NOT IN ('COMMITTED', 'RECLAIMED')
          AND (transition <> 'hot-to-warm' OR details ? 'key' OR NOT %(in_lake)s)
        UNION SELECT t.begin_at FROM tiering.trash t LEFT JOIN tiering.move m USING (move_id)
        WHERE t.dataset = %(dataset)s AND reclaimed_at IS NULL AND (store = 'lake' OR NOT %(in_lake)s)
          AND (%(all_trash)s OR (transition <> 'untier' AND NOT details ? 'undone'))) units"""

UNITS_AWAY = _DEPENDENT_UNITS % {"dataset": "$1", "in_lake": "false", "all_trash": "false"}
"""The query that counts the moved time ranges of dataset $1, which depend on the dataset's recorded definition."""


def read_definitions(connection: Connection) -> tuple[dict[str, Definition], dict[str, str]]:
    """Read each dataset's recorded definition, which holds settings such as its table and time column.

    Return two dicts by dataset name. The first holds the definitions. The second holds the identity string of the
    table, for datasets that have recorded columns but no definition. An installation that was interrupted leaves
    such a dataset.
    """
    if not has_ledger_table(connection, "tiering.lake_column"):
        return {}, {}
    if not has_ledger_table(connection, "tiering.dataset_definition"):
        return {}, dict(fetch(connection, _SOURCES))
    rows = fetch(
        connection, f"SELECT * FROM ({DEFINITIONS}) definitions FULL JOIN ({_SOURCES}) sources USING (dataset)"
    )
    definitions = {name: Definition.from_json(text) for name, text, _ in rows if text is not None}
    return definitions, {name: source for name, text, source in rows if text is None}


def list_removed_datasets(connection: Connection, names: Collection[str]) -> dict[str, str]:
    """Return the table or collection of each dataset that has moved rows, but is not among the policy's `names`."""
    removed = {name: known.source for name, known in read_definitions(connection)[0].items() if name not in names}
    statement = "SELECT FROM tiering.unit WHERE dataset = %s AND tier IN ('warm', 'cold') LIMIT 1"
    return {name: source for name, source in removed.items() if fetch(connection, statement, (name,))}


def put_definition(connection: Connection, dataset: str, definition: Definition) -> None:
    """Insert or replace a dataset's definition."""
    statement = """INSERT INTO tiering.dataset_definition VALUES (%s, %s)
                   ON CONFLICT (dataset) DO UPDATE SET definition = excluded.definition"""
    execute(connection, statement, (dataset, definition.to_json()))


def has_been_installed(connection: Connection, dataset: str) -> bool:
    """Return whether a dataset has been installed, as shown by its recorded definition or by a recorded move."""
    return any(
        fetch(connection, f"SELECT FROM {table} WHERE dataset = %s LIMIT 1", (dataset,))
        for table in ("tiering.dataset_definition", "tiering.move")
        if has_ledger_table(connection, table)
    )


def list_recorded_collections(connection: Connection, dataset: str) -> set[str]:
    """List the MongoDB collections in which Tiering has stored documents of a dataset.

    This covers the warm tier, unfinished moves, old copies kept for undo, and temporary copies of cold data.
    """
    statement = """
        SELECT location FROM tiering.unit WHERE dataset = %(dataset)s AND tier = 'warm'
        UNION SELECT location FROM tiering.rehydrated WHERE dataset = %(dataset)s
        UNION SELECT target FROM tiering.move WHERE dataset = %(dataset)s AND state NOT IN ('COMMITTED', 'RECLAIMED')
        UNION SELECT substring(location FROM ':([^@]+)') FROM tiering.trash
              WHERE dataset = %(dataset)s AND store = 'documents'
                AND (reclaimed_at IS NULL OR location LIKE '%%:trash%%')"""  # a restore can bring swept trash back
    return {name for (name,) in fetch(connection, statement, {"dataset": dataset})}


def block_new_moves(connection: Connection) -> None:
    """Prevent any move from being started or updated until the transaction ends, by locking `tiering.move`."""
    execute(connection, "LOCK TABLE tiering.move IN SHARE MODE")


def count_dependent_units(connection: Connection, dataset: str, *, in_lake: bool, all_trash: bool) -> int:
    """Count the time ranges that have left the hot tier, are leaving it, or have old copies that an undo could restore.

    With `in_lake`, only time ranges with Parquet files are counted. With `all_trash`, old copies that are merely
    waiting to be deleted count too.
    """
    if not existing_relations(connection, ["tiering.unit"]):
        return 0
    arguments = {"dataset": dataset, "in_lake": in_lake, "all_trash": all_trash}
    return int(fetch_value(connection, _DEPENDENT_UNITS, arguments))


def count_stored_units(connection: Connection) -> list[tuple[str, int, int]]:
    """List each dataset that has warm or cold data, with the number of moved time ranges and the number of rows."""
    if not existing_relations(connection, ["tiering.unit"]):
        return []
    statement = """SELECT dataset, count(*), sum(row_count)::bigint FROM tiering.unit
                   WHERE tier <> 'expired' GROUP BY 1 ORDER BY 1"""
    return fetch(connection, statement)


def list_unswept_discards(connection: Connection) -> list[str]:
    """List the datasets for which rows removed by `tiering discard` are still kept for undo."""
    if not existing_relations(connection, ["tiering.trash"]):
        return []
    statement = """SELECT DISTINCT t.dataset FROM tiering.trash t JOIN tiering.move USING (move_id)
                   WHERE reclaimed_at IS NULL AND details ? 'is_discard' ORDER BY 1"""
    return [name for (name,) in fetch(connection, statement)]
