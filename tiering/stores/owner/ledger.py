"""Read a PostgreSQL database's identity, and read and write the ownership record that is stored in it.

The record says which PostgreSQL database owns the installation's S3 buckets and MongoDB data.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import cycle
from typing import Any
from weakref import WeakSet

import psycopg2
from psycopg2.extensions import connection as Connection
from psycopg2.extensions import parse_dsn

from tiering.stores.ledger import installation
from tiering.stores.owner.plan import DatabaseIdentity, LedgerFacts, OwnerClaim
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, Postgres, execute, fetch, fetch_value
from tiering.stores.postgres.restore_settings import RECOVERY_ID, SIDE_COPY, STACK_FOLDER, UNFINISHED_SCHEMA

_LOOPBACK = ("", "localhost", "127.0.0.1", "::1")
_PROBE_SECONDS = 2

_FACTS = f"""
    SELECT datname, oid, extract(epoch FROM pg_postmaster_start_time())::text, pg_is_in_recovery(),
           CASE WHEN to_regnamespace('{UNFINISHED_SCHEMA}') IS NULL THEN current_setting('{SIDE_COPY}', true)
                ELSE 'on' END, current_setting('{RECOVERY_ID}', true),
           current_setting('{STACK_FOLDER}', true), has_function_privilege('pg_control_system()', 'EXECUTE'),
           {installation.MAY_READ_CLAIM}, current_setting('transaction_read_only') = 'off'
               AND {installation.MAY_UPDATE_CLAIM}
    FROM pg_database WHERE datname = current_database()"""
_SYSTEM_ID = "SELECT system_identifier::text FROM pg_control_system()"

_unrestricted_connections: WeakSet[Connection] = WeakSet()
"""The connections whose role may read both the database's identity and its ownership record, in one statement.

If that statement fails after a REVOKE or an uninstall, the connection is closed.
"""


def read_facts(warm: Postgres, hot: Postgres) -> LedgerFacts:
    """Read the warm database's identity and its ownership record. This works for any role, even before installation."""
    with warm.transaction("identify", warm.name) as connection:
        facts = _read_identity(connection)
        if facts.claim:
            return facts
        is_used = installation.has_units_or_marks(connection)
        sources = installation.list_table_identities(connection)
    # Without a claim, the only sign of a copy is that its hot tables were recorded in another database.
    was_copied = is_used and bool(sources) and not _is_recorded_source(hot, sources)
    return replace(facts, is_used=is_used, was_copied=was_copied)


def has_cold_units(warm: Postgres) -> bool:
    """Return whether Tiering's metadata records any Parquet file in the cold tier."""
    with warm.transaction("identify", warm.name) as connection:
        return installation.has_lake_files(connection)


def _read_permitted_facts(connection: Connection) -> tuple[Any, ...]:
    [facts] = fetch(connection, _FACTS)
    *_, may_identify, may_read, _ = facts
    if may_identify and may_read:
        _unrestricted_connections.add(connection)
    # A missing table or privilege would fail the whole statement, so the first query decides what this one reads.
    system_id_query = _SYSTEM_ID if may_identify else "SELECT ''"
    claim_query = installation.CLAIM_QUERY if may_read else "SELECT ''"
    return facts + fetch(connection, f"SELECT ({system_id_query}), ({claim_query})")[0]


def _read_identity(connection: Connection) -> LedgerFacts:
    if connection in _unrestricted_connections:
        [row] = fetch(connection, f"SELECT *, ({_SYSTEM_ID}), ({installation.CLAIM_QUERY}) FROM ({_FACTS}) facts")
    else:
        row = _read_permitted_facts(connection)
    name, oid, started_at, is_standby, side_copy, recovery_id, folder, *_ = row
    *_, may_read, may_write, system_id, claim_json = row

    parameters = connection.info.dsn_parameters
    hosts = parameters.get("host") or parameters.get("hostaddr", "")
    addresses = [canonical_address(hosts, parameters.get("port", ""))]
    claim = OwnerClaim.from_json(claim_json, "the row of tiering.installation") if claim_json else None
    if claim and "," in hosts and addresses[0] not in claim.database.addresses:
        member = canonical_address(connection.info.host, str(connection.info.port))
        addresses += _find_former_lists(claim.database.addresses, addresses[0], member)
    # An embedded server keeps its folder when its port changes.
    if folder:
        addresses.append(f"folder {folder}")
    database = DatabaseIdentity(
        name, oid, system_id, tuple(addresses), started_at, side_copy == "on", recovery_id or ""
    )
    return LedgerFacts(database, claim, bool(may_read and may_write), is_standby)


def _find_former_lists(known_addresses: Sequence[str], address: str, member: str) -> list[str]:
    """Return the owner's recorded addresses that the current multi-host `address` merely extends with more hosts.

    `member` is the host that accepted the connection. The result is empty if `address` omits any host of a recorded
    multi-host address. The server may then be a standby that was split off to become a copy.
    """
    former_lists = [known for known in known_addresses if member in known.split(",")]
    known_hosts = set()
    for known in known_addresses:
        if "," in known:
            known_hosts.update(known.split(","))
    omitted_hosts = known_hosts - set(address.split(","))
    return [] if omitted_hosts else former_lists


def _is_recorded_source(hot: Postgres, sources: Iterable[str]) -> bool:
    """Return whether any of the recorded tables was recorded in the current hot database, rather than in another one.

    Each of `sources` has the form `database_oid.table_oid.system_id.timeline`.
    """
    with hot.transaction("identify", hot.name) as connection:
        database = _read_identity(connection).database
    for source in sources:
        oid, _, system_id = [*source.split("."), "", ""][:3]
        # The system identifier is missing where the role could not read it. The database's OID then decides alone.
        if oid == str(database.oid) and (system_id == database.system_id or not (system_id and database.system_id)):
            return True
    return False


def canonical_address(hosts: str, ports: str) -> str:
    """Normalize libpq's comma-separated hosts and ports into one sorted `host:port` list, for comparing addresses.

    The whole list counts as one address, because any of the hosts may be the primary.
    """
    pairs = set()
    for host, port in zip(hosts.lower().split(","), cycle(ports.split(",")), strict=False):
        is_local = host in _LOOPBACK or host.startswith(("/", "@"))
        pairs.add(f"{'localhost' if is_local else host}:{port or 5432}")
    return ",".join(sorted(pairs))


def url_matches_database(warm: Postgres, database: DatabaseIdentity) -> bool:
    """Return whether the configured URL has the given database's name and one of its addresses, without connecting."""
    try:
        parameters = parse_dsn(warm.url.get_secret_value())
    except psycopg2.Error:
        return False
    address = canonical_address(parameters.get("host", ""), parameters.get("port", ""))
    return address in database.addresses and parameters.get("dbname", database.name) == database.name


def has_unfinished_restore(database: Postgres) -> bool:
    """Return whether the restore of a dump into a database is running, was killed, or has failed."""
    with database.transaction("identify", database.name) as connection:
        return bool(fetch_value(connection, "SELECT to_regnamespace(%s)", (UNFINISHED_SCHEMA,)))


def database_exists(warm: Postgres, name: str) -> bool:
    """Return whether the warm tier's PostgreSQL server has a database with this name."""
    with warm.transaction("identify", warm.name) as connection:
        return bool(fetch(connection, "SELECT FROM pg_database WHERE datname = %s", (name,)))


def is_listening(address: str) -> bool:
    """Return whether any `host:port` in a comma-separated address accepts a TCP connection. No data is sent."""
    for pair in address.split(","):
        host, _, port = pair.rpartition(":")
        if port.isdecimal():
            with suppress(OSError), socket.create_connection((host, int(port)), _PROBE_SECONDS):
                return True
    return False


def record_claim(warm: Postgres, claim: OwnerClaim, previous: OwnerClaim | None) -> bool:
    """Store a new ownership record in PostgreSQL. Return False if another process has already replaced `previous`."""
    with warm.transaction("record", "the installation's owner", lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        # The synchronous standby may be the WAL archiver, which is waiting for this. The stores have the claim too.
        execute(connection, "SET LOCAL synchronous_commit = local")
        token = previous.token if previous else ""
        return installation.replace_claim(connection, claim.installation_id, claim.to_json(), token)
