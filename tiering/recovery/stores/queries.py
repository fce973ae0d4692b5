"""Run the policy file's read-only test queries (probes) on PostgreSQL, MongoDB and Redis.

A disaster recovery test uses these queries to check the restored servers. Each function raises BadProbe if the server
rejects the query itself, and TimedOut if the query takes longer than `limit`. With `is_dry`, the server only validates
the query and reads no rows, which is safe in production.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import timedelta
from itertools import islice
from typing import Any

import psycopg2
import pymongo
from bson import json_util
from bson.errors import BSONError
from pydantic import SecretStr
from pymongo.errors import OperationFailure, PyMongoError
from redis.exceptions import ClusterError, RedisClusterException, ResponseError
from redis.exceptions import TimeoutError as RedisTimeout

from tiering import errors
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors, translate_error
from tiering.stores.postgres.connection import READ_ONLY, Postgres, execute, fetch
from tiering.stores.redis.errors import connect_redis, map_redis_errors

SUMMARY = "summary"
SUMMARY_LENGTH_MAX = 200
"""The maximum length of the `summary` value that a test query may return for the recovery test's report."""

_REJECTED_STATES = ("0A", "21", "22", "3F", "42", READ_ONLY)
"""The SQLSTATE prefixes that mean that a test query itself is wrong, rather than the restored server.

They stand for an unsupported feature, too many rows, a bad value, an unknown schema, a syntax error or unknown name,
and a write.
"""

_CANCELLED = "57014"
_MILLISECONDS_MAX = 2**31 - 1


class BadProbe(errors.PermanentError):
    """Raised when a drill's test query is itself invalid, so its failure says nothing about the restore."""


class NoCollection(BadProbe):
    """Raised when a test query refers to a missing collection. `subject` is the collection's name."""


@dataclass(frozen=True, slots=True)
class QueryAnswer:
    """The number of rows of a result, and its `summary` if it has one."""

    rows: int
    summary: str = ""


def bad_probe_error(subject: str, cause: str) -> BadProbe:
    """Build the error for a query that was rejected."""
    return BadProbe(
        "probe",
        subject,
        cause,
        "Correct the probe (the drill's test query) under disaster_recovery.components in the policy file.",
    )


def timeout_error(subject: str, limit: timedelta) -> errors.TimedOut:
    """Build the error for a query that was stopped."""
    return errors.TimedOut(
        "probe",
        subject,
        f"the drill's test query got no answer within {limit.total_seconds():.0f} s",
        "Use a faster query in the policy file, or run the drill on a larger machine.",
    )


def query_postgres(
    database: Postgres, text: str, rows_max: int, limit: timedelta, *, is_dry: bool = False
) -> QueryAnswer:
    """Run a SELECT in a read-only transaction. Its rows are computed and counted on the server."""
    milliseconds = min(limit // timedelta(milliseconds=1), _MILLISECONDS_MAX)
    with database.transaction("probe", database.name, read_only=True) as connection:
        execute(connection, "SET LOCAL tiering.cold_rows = omit; SET LOCAL statement_timeout = %s", (milliseconds,))
        try:
            with connection.cursor() as cursor:
                cursor.execute(limited_query(text, 0))
                has_summary = SUMMARY in [column.name for column in cursor.description or ()]
            # Every value is read through its text form, because some, such as curved geometries, have no JSON form.
            summary_sql = f"to_jsonb(tiering_probe.{SUMMARY}) #>> '{{}}'" if has_summary else "NULL"
            statement = f"""SELECT count(ROW(tiering_probe.*)::text), left(min({summary_sql}), {SUMMARY_LENGTH_MAX})
                            FROM ({limited_query(text, 0 if is_dry else rows_max)}) AS tiering_probe"""
            [(rows, summary)] = fetch(connection, statement)
        except psycopg2.Error as exc:
            if exc.pgcode == _CANCELLED:
                raise timeout_error(database.name, limit) from exc
            if (exc.pgcode or "").startswith(_REJECTED_STATES):
                raise bad_probe_error(database.name, exc.diag.message_primary or "rejected") from exc
            raise
    return QueryAnswer(rows, summary or "")


def limited_query(text: str, rows_max: int) -> str:
    """Wrap a SELECT in a subquery with a LIMIT. This also turns any other kind of statement into a syntax error."""
    return f"SELECT * FROM (\n{text.rstrip('; ')}\n) AS probe LIMIT {rows_max}"


def query_mongo(
    database: MongoDatabase, text: str, rows_max: int, limit: timedelta, *, is_dry: bool = False
) -> QueryAnswer:
    """Run a recovery test's MongoDB `find` or `aggregate` command, and count the results.

    A missing collection counts as empty, except that a dry run raises NoCollection for it.
    """
    with (
        map_errors("probe", database.name),
        _translate_mongo_errors(database.name, limit),
        pymongo.timeout(limit.total_seconds()),
    ):
        try:
            command = json_util.loads(text)
        except (BSONError, ValueError, TypeError) as exc:
            raise bad_probe_error(database.name, f"not Extended JSON: {exc}") from exc
        verb = "find" if "find" in command else "aggregate"
        collection = command.pop(verb)
        command = {verb: collection, **command, **({"cursor": {}} if verb == "aggregate" else {})}
        if is_dry:
            database.database.command({"explain": command, "verbosity": "queryPlanner"})
            if not database.database.list_collection_names(filter={"name": collection}):
                hint = (
                    "Correct the collection's name in the policy file, unless your application has not created the "
                    "collection yet."
                )
                raise NoCollection("probe", collection, f"collection {collection!r} does not exist", hint)
            return QueryAnswer(0)
        with database.database.cursor_command(command, codec_options=database.database.codec_options) as cursor:
            first = next(cursor, None)
            if first is None:
                return QueryAnswer(0)
            rows = 1 + sum(1 for _ in islice(cursor, rows_max - 1))
    return QueryAnswer(rows, str(first.get(SUMMARY) or "")[:SUMMARY_LENGTH_MAX])


@contextmanager
def _translate_mongo_errors(subject: str, limit: timedelta) -> Iterator[None]:
    try:
        yield
    except PyMongoError as exc:
        if exc.timeout and not isinstance(exc, pymongo.errors.ServerSelectionTimeoutError):
            raise timeout_error(subject, limit) from exc
        error = translate_error(exc, "probe", subject)
        if isinstance(exc, OperationFailure) and type(error) is errors.PermanentError:
            raise bad_probe_error(subject, error.cause) from exc
        raise


def query_redis(url: SecretStr, text: str, limit: timedelta) -> QueryAnswer:
    """Run a read-only Redis command, and convert its reply to a row count.

    A collection counts its non-null elements, an integer counts as its value, and any other non-null reply as one row.
    """
    command, *arguments = shlex.split(text)
    options = {"decode_responses": False}
    with map_redis_errors("probe", "Redis"), closing(connect_redis(url, limit.total_seconds(), **options)) as client:
        try:
            reply: Any = client.execute_command(command.upper(), *arguments)
        except RedisTimeout as exc:
            raise timeout_error("Redis", limit) from exc
        except ClusterError:
            raise
        except (ResponseError, RedisClusterException) as exc:
            raise bad_probe_error("Redis", str(exc)) from exc
    if isinstance(reply, list | set | dict):
        return QueryAnswer(sum(value is not None for value in reply))
    return QueryAnswer(int(reply) if isinstance(reply, int) else int(reply is not None))
