"""Inspect a PostgreSQL server's replication role and replicas, and promote a standby."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from pathlib import Path

from psycopg2.extensions import make_dsn
from pydantic import SecretStr

from tiering import errors
from tiering.model.backup import lsn_number
from tiering.model.regions import Role
from tiering.stores.operators.port import Promoter
from tiering.stores.postgres.connection import Postgres, fetch, mapped

PROMOTE_SECONDS, POLL_SECONDS = 60, 0.1
REPLICAS = "tiering.replicas"
"""A setting on the primary that lists the readable replicas as `name:port name:port`. A name may contain `*`."""

_HAS_NONE = f"SELECT coalesce(current_setting('{REPLICAS}', true), '') = '' OR pg_is_in_recovery()"

_REPLICAS = f"""
SELECT current_setting('{REPLICAS}', true), pg_current_wal_insert_lsn()::text,
       ARRAY(SELECT ARRAY[application_name, host(client_addr)] FROM pg_stat_replication WHERE state = 'streaming'
             AND reply_time > clock_timestamp() - interval '3 seconds'
             AND coalesce(replay_lag, interval '0') < interval '1 second')"""  # noqa: S608

_ROLE = "SELECT pg_is_in_recovery(), clock_timestamp(), current_setting('default_transaction_read_only')::boolean"

_BLOCKERS = """
SELECT pg_is_in_recovery() AND pg_is_wal_replay_paused(),
       EXISTS (SELECT FROM pg_stat_activity WHERE starts_with(application_name, 'Patroni')),
       CASE WHEN NOT EXISTS (SELECT FROM pg_stat_replication) THEN current_setting('synchronous_standby_names') END,
       has_function_privilege('pg_promote(boolean, integer)', 'EXECUTE'), current_user"""


def role_of(database: Postgres, promoter: Promoter | None = None) -> tuple[Role, datetime, str]:
    """Return a server's role, its current time, and any reason why it could not take over."""
    with database.transaction("inspect", database.name, read_only=True) as connection:
        ((is_standby, clock, is_fenced),) = fetch(connection, _ROLE)
    problem = _why_not_promoted(database, promoter) if is_standby else "it is fenced" * is_fenced
    return Role.COPY if is_standby or is_fenced else Role.PRIMARY, clock.astimezone(UTC), problem


def _why_not_promoted(database: Postgres, promoter: Promoter | None) -> str:
    if promoter and not promoter.streams_log:
        return promoter.why_not()
    with database.transaction("inspect", database.name, read_only=True) as connection:
        ((is_paused, has_patroni, awaited, may_promote, user),) = fetch(connection, _BLOCKERS)
    if is_paused:
        return "its replay is paused: SELECT pg_wal_replay_resume()"
    if promoter:
        return promoter.why_not()
    if has_patroni:
        return "Patroni manages it and must promote it: set TIERING_HOT_PATRONI_URL (or _WARM_) for its region"
    if awaited:
        return f"its commits would wait for {awaited}: ALTER SYSTEM SET synchronous_standby_names = '' there"
    return "" if may_promote else f"{user} may not promote it: GRANT EXECUTE ON FUNCTION pg_promote TO {user}"


def directory_of(database: Postgres) -> Path | None:
    """Return a server's data directory; None if this user may not see it."""
    with database.transaction("inspect", database.name, read_only=True) as connection:
        found = fetch(connection, "SELECT setting FROM pg_settings WHERE name = 'data_directory'")
    return Path(found[0][0]) if found and found[0][0] else None


def find_replicas(primary: Postgres) -> tuple[list[Postgres], str]:
    """Return the replicas that lag by less than a second, and the primary's current LSN.

    The list is empty if the server declares no replicas, is itself a standby, or hides its replicas from this user.
    """
    with primary.transaction("inspect", primary.name, read_only=True) as connection:
        ((has_none,),) = fetch(connection, _HAS_NONE)
        if has_none:
            return [], ""
        ((named, until, near),) = fetch(connection, _REPLICAS)
    urls = {
        name: make_dsn(primary.url.get_secret_value(), port=port or None, hostaddr=_remote_address(address))
        for pattern, _, port in (word.partition(":") for word in named.split())
        for name, address in near
        if fnmatchcase(name, pattern)
    }
    return [Postgres(SecretStr(url), f"{primary.name}, {name}") for name, url in urls.items()], until


def _remote_address(address: str | None) -> str | None:
    """Return a replica's address, or None if it is on the primary's host."""
    return None if address in ("127.0.0.1", "::1") else address


def promote(database: Postgres, promoter: Promoter | None = None, *, is_planned: bool = False) -> None:
    """Promote a standby and wait until it accepts writes. Does nothing on a primary.

    Raises:
        StoreUnavailable: the server is unreachable or its replay has stalled.
    """
    if promoter and not promoter.streams_log:
        promoter.promote(is_planned=is_planned)
        return
    connection = database.connect("promote")
    try:
        connection.autocommit = True
        with mapped("promote", database.name):
            if not fetch(connection, "SELECT pg_is_in_recovery()")[0][0]:
                return
            if promoter:
                promoter.promote()
            else:
                fetch(connection, "SELECT pg_promote(false)")
    finally:
        connection.close()
    before, since = None, time.monotonic()
    while (position := replayed(database)) is not None:
        if position != before:
            before, since = position, time.monotonic()
        elif time.monotonic() - since > PROMOTE_SECONDS:
            raise errors.StoreUnavailable(
                "promote", database.name, "it is still in recovery", "Check its log, then retry."
            )
        time.sleep(POLL_SECONDS)


def replayed(database: Postgres) -> int | None:
    """Return the LSN that a standby has replayed to; None if the server is a primary."""
    with database.transaction("inspect", database.name, read_only=True) as connection:
        ((is_standby, at),) = fetch(connection, "SELECT pg_is_in_recovery(), pg_last_wal_replay_lsn()::text")
    return lsn_number(at or "0/0") if is_standby else None
