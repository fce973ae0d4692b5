"""Check whether Tiering's metadata tables are installed and in use, and store the ownership claim in them.

The ownership claim is the record that says which database owns the S3 buckets. The functions run in the caller's
transaction.
"""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.model.definition import Definition
from tiering.stores.ledger.definitions import has_been_installed, read_definitions
from tiering.stores.ledger.version import has_ledger_table
from tiering.stores.postgres.connection import execute, fetch, fetch_value
from tiering.stores.postgres.partitions import relation_exists

_TABLE = "(SELECT oid FROM pg_class WHERE relname = '{}' AND relnamespace = to_regnamespace('tiering'))"
_MAY_READ = f"has_schema_privilege(to_regnamespace('tiering'), 'USAGE') AND has_table_privilege({_TABLE}, 'SELECT')"

# Parts of the statements that identify a database. The privilege tests work for any role, also without a ledger.
MAY_READ_CLAIM = _MAY_READ.format("installation")
MAY_UPDATE_CLAIM = f"has_table_privilege({_TABLE.format('installation')}, 'UPDATE')"
CLAIM_QUERY = "SELECT claim::text FROM tiering.installation"


def is_ledger_installed(connection: Connection) -> bool:
    """Return whether Tiering's metadata tables (the ledger) exist in this database, in any version."""
    return relation_exists(connection, "tiering.unit")


def known_datasets(connection: Connection) -> list[str]:
    """List the datasets in Tiering's metadata tables, including any that have since been removed from the policy
    file.
    """
    statement = "SELECT dataset FROM tiering.lake_column UNION SELECT dataset FROM tiering.move"
    return [name for (name,) in fetch(connection, statement)]


def read_lake_location(connection: Connection) -> str | None:
    """Return the directory or the `s3://` address in which the installed Iceberg tables are, if there are any."""
    if not relation_exists(connection, "tiering.iceberg_tables"):
        return None
    rows = fetch(connection, "SELECT metadata_location FROM tiering.iceberg_tables LIMIT 1")
    return str(rows[0][0]).rpartition("/iceberg/")[0].removeprefix("file://") if rows else None


def has_recorded_table(connection: Connection, dataset: str) -> bool:
    """Return whether a dataset has been installed as a PostgreSQL table, as shown by its recorded columns."""
    has_columns = fetch(connection, "SELECT FROM tiering.lake_column WHERE dataset = %s LIMIT 1", (dataset,))
    return bool(has_columns) and has_been_installed(connection, dataset)


def has_uninstall_begun(connection: Connection) -> bool:
    """Return whether the latest record in the audit trail is the start of an uninstall."""
    last_action = fetch_value(connection, "SELECT action FROM tiering.audit ORDER BY audit_id DESC LIMIT 1")
    return bool(last_action == "uninstall")


def has_backups(connection: Connection) -> bool:
    """Return whether this installation has backed up PostgreSQL, and so owns the WAL archiver's replication slot."""
    return bool(fetch(connection, "SELECT FROM tiering.backup WHERE store = 'postgresql' LIMIT 1"))


def replace_claim(connection: Connection, installation_id: str, claim_json: str, previous_token: str) -> bool:
    """Replace the record of which database owns the buckets (the claim), and return whether that succeeded.

    This is a compare-and-set. It fails if the stored claim's token is neither `previous_token` nor the new claim's
    token.
    """
    statement = """INSERT INTO tiering.installation AS old (installation_id, claim) VALUES (%s, %s)
                   ON CONFLICT (is_only_row) DO UPDATE
                   SET installation_id = excluded.installation_id, claim = excluded.claim
                   WHERE old.claim ->> 'token' IN (%s, excluded.claim ->> 'token')"""
    return bool(execute(connection, statement, (installation_id, claim_json, previous_token)))


def has_units_or_marks(connection: Connection) -> bool:
    """Return whether the current role can see a record of moved data, or a high-water mark (a counter to detect
    restores).
    """
    return any(_select_if_readable(connection, table, "true", "LIMIT 1") for table in ("unit", "mark"))


def has_lake_files(connection: Connection) -> bool:
    """Return whether the current role can see a record of any Parquet file in the cold tier."""
    return bool(_select_if_readable(connection, "unit", "true", "WHERE tier = 'cold' AND sha256 IS NOT NULL LIMIT 1"))


def sample_lake_file(connection: Connection) -> str:
    """Return the location of any recorded Parquet file in the cold tier, or "" if the role can see none."""
    rows = _select_if_readable(connection, "unit", "location", "WHERE tier = 'cold' AND sha256 IS NOT NULL LIMIT 1")
    return str(rows[0][0]) if rows else ""


def list_table_identities(connection: Connection) -> list[str]:
    """List the recorded identity strings of the application's tables. The list is empty if the role may not read
    them.
    """
    return [str(source) for (source,) in _select_if_readable(connection, "lake_column", "DISTINCT source")]


def _select_if_readable(
    connection: Connection, table: str, columns: str, clauses: str = ""
) -> list[tuple[object, ...]]:
    """Select from one of Tiering's metadata tables. Return no rows if the table is missing or the role may not read
    it.
    """
    if not fetch_value(connection, f"SELECT {_MAY_READ.format(table)}"):
        return []
    return fetch(connection, f"SELECT {columns} FROM tiering.{table} {clauses}")


def has_setting(connection: Connection, name: str) -> bool:
    """Return whether the ledger records this fact about the whole installation."""
    if not has_ledger_table(connection, "tiering.setting"):
        return False
    return bool(fetch(connection, "SELECT 1 FROM tiering.setting WHERE name = %s", (name,)))


def read_installed_definitions(connection: Connection) -> dict[str, Definition | None]:
    """Return every dataset in the ledger, with its definition if one is recorded."""
    definitions, _ = read_definitions(connection)
    return {name: definitions.get(name) for name in {*known_datasets(connection), *definitions}}
