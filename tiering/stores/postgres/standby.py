"""Inspect a PostgreSQL server's replication role and replicas, and promote a standby."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, override

import psycopg2
from psycopg2.extensions import connection as Connection
from psycopg2.extensions import make_dsn
from pydantic import SecretStr

from tiering import errors
from tiering.model.backup import lsn_number, lsn_text
from tiering.model.regions import FENCED, READ_ONLY, Role
from tiering.model.secret import part_of
from tiering.process.waiting import wait_while
from tiering.stores.operators.port import Promoter, not_promoted_on
from tiering.stores.postgres.connection import Postgres, execute, fetch, map_errors
from tiering.stores.postgres.refusal import REFUSAL, open_past_fence
from tiering.stores.postgres.urls import member_urls, parse_url

PROMOTE_SECONDS = 60
POLL_SECONDS = 0.1
PAGE_BYTES = 8192
HEADER_BYTES = (24, 40)
_NOT_RESTARTED = "the server's operator has not restarted it"
REPLICAS = "tiering.replicas"
"""A setting on the primary that lists the readable replicas as `name:port name:port`. A name may contain `*`."""

_HAS_NONE = f"SELECT coalesce(current_setting('{REPLICAS}', true), '') = ''"

STREAMING_REPLICAS = f"""
SELECT current_setting('{REPLICAS}', true), pg_current_wal_insert_lsn()::text,
       ARRAY(SELECT ARRAY[application_name, host(client_addr)] FROM pg_stat_replication WHERE state = 'streaming'
             AND reply_time > clock_timestamp() - interval '3 seconds'
             AND coalesce(replay_lag, interval '0') < interval '1 second')
WHERE current_setting('{REPLICAS}', true) <> '' AND NOT pg_is_in_recovery()"""  # noqa: S608
"""The query for the `tiering.replicas` setting, the current LSN, and the replicas that lag by less than a second.

It returns no row if the setting is empty or the server is a standby.
"""

_ROLE = "SELECT pg_is_in_recovery(), clock_timestamp(), current_setting('default_transaction_read_only')::boolean"

_HAS_PATRONI = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE starts_with(application_name, 'Patroni'))"

_BLOCKERS = """
SELECT pg_is_in_recovery() AND pg_is_wal_replay_paused(),
       CASE WHEN NOT EXISTS (SELECT FROM pg_stat_replication WHERE application_name !~ '^tiering ')
            THEN current_setting('synchronous_standby_names') END,
       has_function_privilege('pg_promote(boolean, integer)', 'EXECUTE'), current_user"""

# Only a server that has streamed has a receive LSN, until its next start. A delayed standby serves as a restore.
_PROMOTION = """
SELECT coalesce(pg_last_xact_replay_timestamp(), pg_postmaster_start_time())
WHERE NOT pg_is_in_recovery() AND pg_last_wal_receive_lsn() IS NOT NULL AND NOT EXISTS (
    SELECT FROM pg_settings WHERE name ~ '^recovery_(min_apply_delay|target_(lsn|name|time|xid))$'
       AND setting NOT IN ('', '0'))"""


class RegionPostgres(Postgres):
    """A connection pool that also reaches a fenced server, in order to inspect, drain or promote it."""

    @override
    def _open_session(self, parameters: Mapping[str, Any]) -> Connection:
        return open_past_fence(super()._open_session, parameters)


@dataclass(frozen=True, slots=True)
class ReplicaAddress:
    """The name and address of a PostgreSQL replica. A `host` or `port` of None means the same as the primary's."""

    name: str
    host: str | None
    port: str | None

    def url(self, primary_url: SecretStr) -> SecretStr:
        """Return the replica's URL, using the credentials in the primary's URL.

        The primary's URL may list several hosts and require a writable server. The result does neither.
        """
        first_url = next(iter(member_urls(primary_url).values()))
        return part_of(
            first_url, lambda dsn: make_dsn(dsn, port=self.port, hostaddr=self.host, target_session_attrs="any")
        )


def read_promotion_time(database: Postgres) -> datetime | None:
    """Return the time of the last commit that a promoted standby replayed; None for any other server."""
    try:
        with database.transaction("inspect", database.name, read_only=True) as connection:
            rows = fetch(connection, _PROMOTION)
    except errors.PermanentError:  # Aurora does not have these functions
        return None
    return rows[0][0] if rows else None


def read_role(database: Postgres, promoter: Promoter | None = None) -> tuple[Role, datetime, str]:
    """Return whether a server is the primary or a copy, its current time, and any reason why it could not be
    promoted.
    """
    with database.transaction("inspect", database.name, read_only=True) as connection:
        ((in_recovery, clock, is_fenced),) = fetch(connection, _ROLE)
    problem = ""
    if in_recovery:
        problem = _promotion_obstacle(database, promoter) or ""
    elif is_fenced:
        problem = FENCED if refuses_writer(database.url, database.name) else READ_ONLY
    return Role.COPY if in_recovery or is_fenced else Role.PRIMARY, clock.astimezone(UTC), problem


def refuses_writer(url: SecretStr, name: str) -> bool:
    """Try to begin a READ WRITE transaction as an application would, and return whether the fence has prevented it."""
    with map_errors("test the fence of", name):
        try:
            connection = psycopg2.connect(**{"connect_timeout": 5, **parse_url(url, name)})
        except psycopg2.OperationalError as exc:
            if REFUSAL in str(exc):
                return True
            raise
        with closing(connection):
            execute(connection, "SET TRANSACTION READ WRITE")
    return False


def _promotion_obstacle(database: Postgres, promoter: Promoter | None) -> str | None:
    if promoter and not promoter.streams_log:
        return promoter.promotion_obstacle()
    with database.transaction("inspect", database.name, read_only=True) as connection:
        ((is_paused, sync_standbys, may_promote, user),) = fetch(connection, _BLOCKERS)
    if is_paused:
        return "the standby's WAL replay is paused; run SELECT pg_wal_replay_resume()"
    if promoter:
        return promoter.promotion_obstacle()
    if has_patroni(database):
        return (
            "Patroni manages this standby and must promote it; set TIERING_HOT_PATRONI_URL or "
            "TIERING_WARM_PATRONI_URL for its region"
        )
    if sync_standbys:
        return (
            f"after a promotion, commits would wait for {sync_standbys}; run ALTER SYSTEM SET "
            "synchronous_standby_names = '' on the standby"
        )
    return (
        None
        if may_promote
        else f"{user} may not promote the standby; run GRANT EXECUTE ON FUNCTION pg_promote TO {user}"
    )


def has_patroni(database: Postgres) -> bool:
    """Return whether Patroni is connected to a server."""
    with database.transaction("inspect", database.name, read_only=True) as connection:
        return bool(fetch(connection, _HAS_PATRONI)[0][0])


def is_standby(database: Postgres) -> bool:
    """Return whether a server is in recovery."""
    with database.transaction("inspect", database.name, read_only=True) as connection:
        return bool(fetch(connection, "SELECT pg_is_in_recovery()")[0][0])


def flush_wal(database: Postgres) -> int:
    """Flush a primary's WAL, and return an LSN that follows all its commits, including asynchronous commits.

    This works even if the primary has been made read-only (fenced).

    Unlike `pg_switch_wal`, this needs no privilege.
    """
    with database.transaction("flush the WAL of", database.name) as connection:
        execute(connection, "SET TRANSACTION READ WRITE; SET LOCAL synchronous_commit = local")
        return lsn_number(fetch(connection, "SELECT pg_logical_emit_message(true, 'tiering', '')::text")[0][0])


def data_directory(database: Postgres) -> Path | None:
    """Return a server's data directory; None if this user may not see it."""
    with database.transaction("inspect", database.name, read_only=True) as connection:
        rows = fetch(connection, "SELECT setting FROM pg_settings WHERE name = 'data_directory'")
    return Path(rows[0][0]) if rows and rows[0][0] else None


def find_replicas(primary: Postgres) -> tuple[list[Postgres], str]:
    """Return the replicas that lag by less than a second, and the primary's current LSN.

    The list is empty if the server declares no replicas, is itself a standby, or hides its replicas from this user.
    """
    with primary.transaction("inspect", primary.name, read_only=True) as connection:
        if fetch(connection, _HAS_NONE) == [(True,)]:  # this needs no right to the statistics views
            return [], ""
        rows = fetch(connection, STREAMING_REPLICAS)
    patterns, lsn, streaming = rows[0] if rows else ("", "", [])
    addresses = match_replicas(patterns, streaming)
    return [Postgres(address.url(primary.url), f"{primary.name}, {address.name}") for address in addresses], lsn


def match_replicas(patterns: str, streaming: Sequence[Sequence[str]]) -> list[ReplicaAddress]:
    """Return the addresses of the streaming replicas whose names match `patterns`.

    `patterns` has the form `name:port name:port`, and `streaming` lists (name, host) pairs.
    """
    addresses = {}
    for word in patterns.split():
        pattern, _, port = word.partition(":")
        for name, host in streaming:
            if fnmatchcase(name, pattern):
                addresses[name] = ReplicaAddress(name, _remote_address(host), port or None)
    return list(addresses.values())


def last_record_end(position: int) -> int:
    """Return the LSN at which the last WAL record ends, given the LSN at which the next record will start.

    The two LSNs differ if a WAL page header lies between them. A page header has 24 bytes, or 40 at the start of a
    segment. Source: PostgreSQL's xlog_internal.h.
    """
    page_offset = position % PAGE_BYTES
    return position - page_offset if page_offset in HEADER_BYTES else position


def _remote_address(address: str | None) -> str | None:
    """Return a replica's address, or None if it is on the primary's host."""
    return None if address in ("127.0.0.1", "::1") else address


def promote(database: Postgres, promoter: Promoter | None = None, *, is_planned: bool = False) -> None:
    """Promote a standby and wait until it accepts writes. Does nothing on a primary.

    Raises:
        NotPromoted: the request was refused, or could not be sent.
        StoreUnavailable: the server has become unreachable or its replay has stalled.
    """
    if promoter and not promoter.streams_log:
        promoter.promote(is_planned=is_planned)
        return
    with not_promoted_on(errors.TieringError):
        is_due = is_standby(database)
    if is_due and promoter:
        promoter.promote()
    elif is_due:
        with not_promoted_on(errors.AccessDenied), database.transaction("promote", database.name) as connection:
            fetch(connection, "SELECT pg_promote(false)")
    restarts = bool(promoter and promoter.restarts)
    reason = wait_while(
        lambda: _not_ready_reason(database, restarts), PROMOTE_SECONDS, POLL_SECONDS, extends_on_change=True
    )
    # Without its restart it still accepts writes, and the operator may be waiting for a person to restart it.
    if reason and reason != _NOT_RESTARTED:
        raise errors.StoreUnavailable(
            "promote", database.name, reason, "Check the PostgreSQL server's log, and try again."
        )


def _not_ready_reason(database: Postgres, restarts: bool) -> str:
    try:
        if (position := replayed_lsn(database)) is not None:
            return f"the server is still in recovery, at {lsn_text(position)}"
        with database.transaction("inspect", database.name, read_only=True) as connection:
            return _NOT_RESTARTED if restarts and fetch(connection, "SHOW archive_mode") == [("always",)] else ""
    except errors.StoreUnavailable:
        return "the server does not accept connections"


def replayed_lsn(database: Postgres) -> int | None:
    """Return the LSN that a standby has replayed to; None if the server is a primary."""
    with database.transaction("inspect", database.name, read_only=True) as connection:
        ((in_recovery, lsn),) = fetch(connection, "SELECT pg_is_in_recovery(), pg_last_wal_replay_lsn()::text")
    return lsn_number(lsn or "0/0") if in_recovery else None
