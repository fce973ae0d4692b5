"""Restore a pg_dump backup into an empty database, and check each table's checksum. Nothing is overwritten.

Source for TimescaleDB: the functions in sql/restoring.sql of https://github.com/timescale/timescaledb
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering import errors
from tiering.backup.plan import dumps
from tiering.backup.plan.dumps import CRON, TIMESCALE, DestinationObjects, DumpedDatabase, DumpUse
from tiering.backup.plan.restore_errors import FailedStatement
from tiering.backup.plan.source_inventory import describe_names
from tiering.backup.stores.postgres.dump_destination import (
    ProviderSchemas,
    find_unwritable_configuration,
    require_new_database,
)
from tiering.backup.stores.postgres.dump_programs import DumpArchive, list_definitions
from tiering.backup.stores.postgres.dump_snapshot import describe_database, hash_tables
from tiering.backup.stores.postgres.programs import PgTools
from tiering.model.backup import UNREFRESHED
from tiering.stores.postgres.connection import Postgres, classify_sqlstate, execute, fetch, fetch_value, map_errors
from tiering.stores.postgres.restore_settings import UNFINISHED_SCHEMA
from tiering.stores.postgres.time_settings import read_database_times

SCRATCH_HINT = (
    "Run the test restore on a server that has the same version and extensions as the original. Put its URL in "
    "TIERING_SCRATCH_PG_URL, with a role that may create those extensions."
)
_PAUSE_JOBS = """SELECT {0}.alter_job(job_id, scheduled => false) FROM timescaledb_information.jobs
                 WHERE pg_has_role(owner::oid, 'USAGE')"""
_SKIP_TRIGGERS = "SET session_replication_role = replica"
"""Disables the existing triggers and foreign keys during a restore.

A dump's rows are not ordered to satisfy foreign keys, and already include what triggers would add.
"""
_REFRESH = "REFRESH MATERIALIZED VIEW"
_EMPTY_VIEWS = """SELECT format('%s %s ', schemaname, matviewname), format('%I.%I', schemaname, matviewname)
                  FROM pg_matviews WHERE NOT ispopulated"""
_LOCKS_PER_TABLE = 20
"""A generous estimate of the locks needed to create a table with its type, indexes, constraints and TOAST table."""
_LOCKS_MAX = "SELECT current_setting('max_locks_per_transaction')::int * current_setting('max_connections')::int"


@contextmanager
def connect_autocommit(url: SecretStr, name: str) -> Iterator[Connection]:
    """Yield an autocommit connection for a restore. `name` identifies the database in error messages."""
    with closing(Postgres(url, name).connect("restore into")) as connection, map_errors("restore into", name):
        connection.autocommit = True
        yield connection


def try_statement(connection: Connection, template: str, *parts: str | sql.Composable) -> str:
    """Run a DDL statement, and return the server's error message, or "" on success.

    Plain strings in `parts` are quoted as identifiers.
    """
    sql_parts = [sql.Identifier(part) if isinstance(part, str) else part for part in parts]
    try:
        execute(connection, sql.SQL(template).format(*sql_parts))
    except psycopg2.Error as exc:
        if connection.closed:
            raise
        return str(exc.diag.message_primary)
    return ""


def require_destination(url: SecretStr, dumped: DumpedDatabase) -> None:
    """Check that a pg_dump backup can be restored into a database. Nothing is written.

    Raises:
        AlreadyExists: the database has tables other than those that its hosting provider created.
        AccessDenied: Tiering's role cannot insert into the provider's tables.
        SettingsError: the database has an older major version than the dump, or a different encoding.
    """
    with connect_autocommit(url, "the destination") as connection:
        name = connection.info.dbname
        if require_new_database(connection, dumped).has_triggers and try_statement(connection, _SKIP_TRIGGERS):
            cause = (
                "the hosting provider's tables have triggers or foreign keys, which Tiering's role may not suspend "
                "during the restore"
            )
            hint = "Ask an administrator to grant the role SET ON PARAMETER session_replication_role."
            raise errors.AccessDenied("restore into", name, cause, hint)
        encoding = fetch_value(connection, "SHOW server_encoding")
        major = connection.server_version // 10_000
    if encoding != dumped.encoding or major < dumped.major_version:
        hint = f"Use a database with the encoding {dumped.encoding}, on PostgreSQL {dumped.major_version} or later."
        raise errors.SettingsError(
            "restore into",
            name,
            f"the destination uses the encoding {encoding} on PostgreSQL {major}, which does not match the backup",
            hint,
        )


def restore_dump(
    archive: DumpArchive, dumped: DumpedDatabase, url: SecretStr, use: DumpUse, find_tools: Callable[[int], PgTools]
) -> list[str]:
    """Restore and verify one database, and return remarks on differences such as missing roles or settings.

    `find_tools` returns the programs for a major version, since the destination may be newer than the dump.

    Raises:
        VerificationError: the archive is damaged, or the restored rows differ from the rows that were dumped.
        SettingsError, AccessDenied: the server lacks an extension or a collation, or Tiering's role lacks a privilege.
    """
    entries = dumps.parse_archive_listing(archive.read_listing())
    with connect_autocommit(url, f"the database for {dumped.name}") as connection:
        provider = require_new_database(connection, dumped)
        remarks = _describe_provider(provider, dumped)
        identities = frozenset[str]()
        if provider.names:
            tools = find_tools(connection.server_version // 10_000)
            dumped, identities = _subtract_existing(dumped, provider, url, tools)
        absent_extensions = _create_extensions(connection, dumped, use)
        remarks += [f"the extension {name} is missing: {reason}" for name, reason in absent_extensions.items()]
        configuration = find_unwritable_configuration(connection, dumped)
        remarks += describe_names(
            "left as the extension creates them, since Tiering's role may not write them", list(configuration)
        )
        kept_relations = (*provider.kept_tables.values(), *configuration.values())
        destination = DestinationObjects(identities, tuple(provider.closed_names), kept_relations)
        remarks += _create_roles(connection, dumped)

        # While this schema exists, the database counts as a side copy. A killed or unverified restore therefore cannot
        # take over the stores.
        execute(connection, f"CREATE SCHEMA IF NOT EXISTS {UNFINISHED_SCHEMA}")
        _run_timescale(connection, dumped, "SELECT {0}.timescaledb_pre_restore()")
        required, optional = dumps.select_entries(entries, dumped, use, absent_extensions, destination)
        # In a scratch database the restoring role owns everything: the original owners lack their attributes there.
        sets_owners = use is not DumpUse.SCRATCH and fetch_value(connection, "SHOW is_superuser") == "on"
        options = [] if sets_owners else ["--no-owner"]
        # A single transaction rolls back on failure, but holds a lock on every object that it creates.
        has_locks = len(dumped.tables) * _LOCKS_PER_TABLE < fetch_value(connection, _LOCKS_MAX)
        strict_options = [*options, "--single-transaction"] if has_locks else options
        preamble = _build_preamble(connection, dumped, skips_triggers=provider.has_triggers)
        failures = archive.run_entries(required, url, connection, strict_options, is_strict=True, preamble=preamble)
        if failures:
            is_same_version = connection.server_version // 10_000 == dumped.major_version
            raise _restore_error(archive.name, failures[0], use, is_like_original=is_same_version)

        # The tables are compared before timescaledb_post_restore starts the jobs, which may delete rows.
        _verify_tables(url, dumped, provider, archive.name)
        if use is not DumpUse.PRIMARY:
            _run_timescale(connection, dumped, _PAUSE_JOBS)
        _run_timescale(connection, dumped, "SELECT {0}.timescaledb_post_restore()")

        failures = archive.run_entries(optional, url, connection, options, is_strict=False)
        for failure in failures:
            if not failure.statement.startswith(_REFRESH):
                remarks.append(f"a privilege or another optional object is missing: {failure.message}")
        if use is not DumpUse.SCRATCH:
            remarks += _restore_owners(connection, dumped, only_schemas=sets_owners)
            # Partitioned tables are not in this list. Analyzing them would read their foreign partitions.
            for table in dumped.tables:
                try_statement(connection, "ANALYZE {}", sql.SQL(table))
        remarks += _restore_settings(connection, dumped, use)
        remarks += _refresh_views(url, dumped, entries, use)
        execute(connection, f"DROP SCHEMA {UNFINISHED_SCHEMA}")
    return list(dict.fromkeys(remarks))


def _refresh_views(
    url: SecretStr, dumped: DumpedDatabase, entries: Sequence[dumps.ArchiveEntry], use: DumpUse
) -> list[str]:
    """Refresh the materialized views that the dump failed to fill, and return remarks on those that stay empty.

    The dump's own attempt has an empty search_path, which breaks functions that use unqualified names. This new session
    has the database's restored search_path.
    """
    remarks = []
    with connect_autocommit(url, f"the database for {dumped.name}") as connection:
        if preamble := _build_preamble(connection, dumped, skips_triggers=False):
            execute(connection, preamble)
        views = {f"MATERIALIZED VIEW DATA {label}": name for label, name in fetch(connection, _EMPTY_VIEWS)}
        for entry in entries:  # each follows the views that it reads
            view = next((name for prefix, name in views.items() if entry.text.startswith(prefix)), None)
            if view is None:
                continue
            try:
                execute(connection, f"{_REFRESH} {view}")
            except psycopg2.Error as exc:
                if connection.closed:
                    raise
                remarks.append(_describe_empty_view(view, exc, use))
    return remarks


def _describe_empty_view(view: str, error: psycopg2.Error, use: DumpUse) -> str:
    reason = error.diag.message_primary
    is_name_unknown = error.pgcode in ("42883", "42P01") and bool(error.diag.context)
    # From version 17 on, a refresh ignores the session's search_path.
    remedy = "give its functions their own search_path with `ALTER FUNCTION … SET search_path`"
    if use is DumpUse.SCRATCH and is_name_unknown:
        return f"{UNREFRESHED} ({view}: {reason}; {remedy})"
    if use is DumpUse.SCRATCH:  # a temporary server has no user mappings, and so cannot read foreign tables
        return f"the materialized view {view} was not refreshed: {reason}"
    first_step = remedy if is_name_unknown else "remove that cause"
    return f"WARNING: the materialized view {view} is empty ({reason}): {first_step}, and run `{_REFRESH} {view}`"


def _build_preamble(connection: Connection, dumped: DumpedDatabase, *, skips_triggers: bool) -> str:
    """Return the statements that prepare the restoring session."""
    statements = [_SKIP_TRIGGERS] if skips_triggers else []
    for name, value in dumped.restore_settings.items():
        statements.append(sql.SQL("SET {} = {}").format(sql.Identifier(name), sql.Literal(value)).as_string(connection))
    return "; ".join(statements)


def _describe_provider(provider: ProviderSchemas, dumped: DumpedDatabase) -> list[str]:
    with_rows = {table for table, (row_count, _) in dumped.tables.items() if row_count}
    return [
        *describe_names("existing objects keep their definitions, as in the schemas", sorted(provider.names)),
        *describe_names("the provider's tables that are not restored", sorted(with_rows & set(provider.kept_tables))),
        *describe_names("verified only by row count", sorted(with_rows & set(provider.filled_tables))),
    ]


def _subtract_existing(
    dumped: DumpedDatabase, provider: ProviderSchemas, url: SecretStr, tools: PgTools
) -> tuple[DumpedDatabase, frozenset[str]]:
    """Remove from a dump's description the tables and objects that the hosting provider has already created.

    Return the reduced description, and the `ArchiveEntry.identity` of each object that already exists.
    """
    with closing(Postgres(url, "the destination")) as database, database.snapshot("inspect", database.name) as snapshot:
        existing = describe_database(snapshot, ())
        entries = dumps.parse_archive_listing(list_definitions(tools, url, snapshot, existing))
    tables = {table: digest for table, digest in dumped.tables.items() if table not in provider.kept_tables}
    owners = [row for row in dumped.owners if row not in existing.owners and row[1] not in provider.kept_tables]
    return replace(dumped, tables=tables, owners=owners), frozenset(entry.identity for entry in entries)


def _create_extensions(connection: Connection, dumped: DumpedDatabase, use: DumpUse) -> dict[str, str]:
    """Create the dump's extensions, and return the error for each unneeded extension that could not be created.

    An example is an extension that only the original hosting provider offers. If a needed extension fails,
    SettingsError is raised.
    """
    absent = {}
    for extension in dumped.extensions:
        try_statement(connection, "CREATE SCHEMA IF NOT EXISTS {}", extension.schema)
        template = "CREATE EXTENSION IF NOT EXISTS {} SCHEMA {}"
        names = (extension.name, extension.schema)
        reason = try_statement(connection, template + " VERSION {}", *names, extension.version)
        # Other extensions may fall back to their default version. TimescaleDB's catalog needs the exact one.
        if extension.name != TIMESCALE:
            if reason:
                reason = try_statement(connection, template, *names)
        elif not reason:
            version = fetch_value(connection, "SELECT extversion FROM pg_extension WHERE extname = %s", (TIMESCALE,))
            reason = "" if version == extension.version else f"the database has version {version}"
        # pg_cron exists in only one database of a server, so a copy has to do without the views of its tables.
        is_needed = extension.is_used and (extension.name != CRON or use is DumpUse.PRIMARY)
        if reason and (is_needed or extension.name == TIMESCALE):
            cause = f"the backup needs the extension {extension.name} {extension.version}: {reason}"
            hint = f"Ask an administrator to create the extension in the schema {extension.schema} of the destination."
            raise errors.SettingsError("restore", dumped.name, cause, SCRATCH_HINT if use is DumpUse.SCRATCH else hint)
        if reason:
            absent[extension.name] = reason
    return absent


def _create_roles(connection: Connection, dumped: DumpedDatabase) -> Iterator[str]:
    existing = {role for (role,) in fetch(connection, "SELECT rolname FROM pg_roles")}
    for role in dumped.roles:
        if role in existing:
            continue
        if reason := try_statement(connection, "CREATE ROLE {}", role):
            yield f"the role {role} is missing: {reason}"
        else:
            yield f"the role {role} was created without a login, attributes or memberships"


def _run_timescale(connection: Connection, dumped: DumpedDatabase, template: str) -> None:
    for extension in dumped.extensions:
        if extension.name == TIMESCALE:
            execute(connection, sql.SQL(template).format(sql.Identifier(extension.schema)))


def _verify_tables(url: SecretStr, dumped: DumpedDatabase, provider: ProviderSchemas, subject: str) -> None:
    with connect_autocommit(url, subject) as connection:
        # Only this session leaves the restore mode. TimescaleDB's jobs, which delete rows, stay stopped.
        _run_timescale(connection, dumped, "SET timescaledb.restoring = off")
        restored = hash_tables(connection, dumped.tables)
    # The provider may have added columns since the backup, which changes the hashes of its tables.
    for table in provider.filled_tables:
        restored[table] = restored[table][0], dumped.tables[table][1]
    differences = dumps.compare_tables(dumped.tables, restored)
    if differences:
        hint = "Do not use the restored database. Take a new backup, or restore an older backup."
        raise errors.FingerprintMismatch("restore", subject, "; ".join(differences[:5]), hint)


def _restore_error(
    subject: str, failure: FailedStatement, use: DumpUse, *, is_like_original: bool
) -> errors.TieringError:
    """Build the error for an SQL statement that failed while a pg_dump backup was being restored.

    The error blames the backup only if the destination cannot be the cause, because a backup that is marked FAILED is
    no longer restored by default.
    """
    message = str(failure)
    family, hint = classify_sqlstate(failure.sqlstate)
    if issubclass(family, errors.TransientError | errors.AccessDenied | errors.StoreFull):
        return family("restore", subject, message, hint)
    if failure.lacks_search_path:
        hint = (
            "A restore runs with an empty search_path. In the original database, give the function "
            f"{failure.function} its own search_path with `ALTER FUNCTION … SET search_path`, or add the schema "
            "to each name in its body. Then take a new backup."
        )
        return errors.VerificationError("restore", subject, message, hint)
    # A missing role or collation, an unknown locale, a feature that the server was built without.
    if failure.sqlstate in ("42704", "22023", "0A000") or not is_like_original:
        hint = (
            SCRATCH_HINT
            if use is DumpUse.SCRATCH
            else (
                "Create the missing object in the destination, or use a server with the version and extensions of "
                "the original."
            )
        )
        return errors.SettingsError("restore", subject, message, hint)
    hint = "Correct that object in the original database, and take a new backup."
    return errors.VerificationError("restore", subject, message, hint)


def _restore_owners(connection: Connection, dumped: DumpedDatabase, *, only_schemas: bool) -> Iterator[str]:
    """Give objects their original owners, and yield a remark for each failure.

    Call this after the grants are restored: without a superuser, an object's new owner needs CREATE on its schema.
    """
    user = fetch_value(connection, "SELECT current_user")
    for kind, name, owner in dumped.owners:
        if owner != user and (kind == "schema" or not only_schemas):
            reason = try_statement(connection, "ALTER {} {} OWNER TO {}", sql.SQL(kind), sql.SQL(name), owner)
            if reason:
                yield f"objects of {owner} now belong to {user}: {reason}"


def _restore_settings(connection: Connection, dumped: DumpedDatabase, use: DumpUse) -> Iterator[str]:
    """Reapply the dump's `ALTER DATABASE … SET` settings, and yield a remark for each remaining difference.

    The settings are applied with `SET … FROM CURRENT`, which avoids the special quoting rules for list values such as
    search_path.
    """
    collation = fetch_value(connection, "SELECT datcollate FROM pg_database WHERE datname = current_database()")
    if collation != dumped.collation:
        yield f"the collation is {collation} instead of {dumped.collation}"
    is_zone_restored = any(setting.startswith("TimeZone=") for _, setting in dumped.settings)
    if use is DumpUse.PRIMARY and dumped.times and not is_zone_restored:
        times = read_database_times(connection)
        if not times.has_same_zone(dumped.times):
            yield f"the time zone is {times.time_zone} instead of {dumped.times.time_zone}"
    template = "SELECT pg_catalog.set_config({}, {}, true); ALTER {} DATABASE {} SET {} FROM CURRENT"
    for role, setting in dumped.settings:
        name, _, value = setting.partition("=")
        if use is not DumpUse.SCRATCH or name == "search_path":
            scope = sql.SQL("ROLE {} IN" if role else "").format(sql.Identifier(role))
            parts = (sql.Literal(name), sql.Literal(value), scope, connection.info.dbname, name)
            if reason := try_statement(connection, template, *parts):
                yield f"the setting {name} of {role or 'the database'} is missing: {reason}"
