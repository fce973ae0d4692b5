"""Check whether DuckDB and PostgreSQL give a time zone the same offsets.

Each has its own copy of the zone rules, and they also read names such as `GMT-8` differently.
"""

from __future__ import annotations

from datetime import UTC, datetime
from functools import lru_cache

import psycopg2.errors
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.query.plan.syntax import ZONE_YEARS
from tiering.query.stores import duck
from tiering.stores.postgres.connection import execute, fetch_value

_WEEK_SECONDS = 7 * 86_400

_DUCKDB_OFFSETS = """
    SELECT CAST(epoch(timezone($1, to_timestamp(second))) AS BIGINT) - second
    FROM (SELECT unnest(CAST(string_split($2, ',') AS BIGINT[])) AS second)"""
_POSTGRES_AGREES = """
    SELECT bool_and(extract(epoch FROM {local}) - second = shift)
    FROM unnest(%(seconds)s::bigint[], %(offsets)s::bigint[]) AS samples (second, shift),
         to_timestamp(second) AS instant"""


def has_same_offsets(connection: Connection, session_zone: str, zone: str | None) -> bool:
    """Return whether both engines agree on a zone in AT TIME ZONE, or on the session's zone if `zone` is None.

    `connection` must be in the session's zone, because PostgreSQL reads a name such as CET differently there. The
    offsets are compared once a week, and in the seconds before and after each change.
    """
    samples = _sample_duckdb(session_zone if zone is None else zone)
    if not samples:
        return False
    local = "instant::timestamp" if zone is None else "instant AT TIME ZONE %(zone)s"
    values = {"zone": zone, "seconds": _as_array(list(samples)), "offsets": _as_array(list(samples.values()))}
    execute(connection, "SAVEPOINT zone")
    try:
        return bool(fetch_value(connection, _POSTGRES_AGREES.format(local=local), values))
    except psycopg2.errors.InvalidParameterValue:  # only DuckDB knows the name
        return False
    finally:
        execute(connection, "ROLLBACK TO zone; RELEASE zone")


def _as_array(numbers: list[int]) -> str:
    return "{" + ",".join(map(str, numbers)) + "}"


@lru_cache(maxsize=32)
def _sample_duckdb(zone: str) -> dict[int, int]:
    """Return DuckDB's offsets in seconds, by Unix time. The result is empty if DuckDB does not know the zone."""
    begin, end = (int(datetime(year, 1, 1, tzinfo=UTC).timestamp()) for year in ZONE_YEARS)
    offsets: dict[int, int] = {}
    with duck.duckdb_connection(threads=1) as engine:
        seconds = list(range(begin, end, _WEEK_SECONDS))
        spans = list(zip(seconds, seconds[1:], strict=False))
        while seconds:
            try:
                with duck.map_errors("read", "the time zone"):
                    rows = engine.execute(_DUCKDB_OFFSETS, [zone, ",".join(map(str, seconds))]).fetchall()
            except errors.PermanentError:
                return {}
            offsets |= {second: offset for second, (offset,) in zip(seconds, rows, strict=True)}
            # Halve each span in which the offset changes, until it is one second long.
            spans = [(first, last) for first, last in spans if offsets[first] != offsets[last] and last - first > 1]
            seconds = [(first + last) // 2 for first, last in spans]
            spans = [
                half
                for (first, last), middle in zip(spans, seconds, strict=True)
                for half in ((first, middle), (middle, last))
            ]
    return offsets
