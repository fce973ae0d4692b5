"""Read and write heartbeat records in PostgreSQL, MongoDB, Redis and S3.

A heartbeat is a small record that is written at regular intervals. Missing heartbeats show how much data a restore or a
replica lacks. The records are kept in a table, a collection, Redis streams or S3 objects, respectively.

`backup/plan/heartbeat.py` defines the sequence of heartbeats, and `recovery/heartbeat.py` is the service that writes
them.
"""

from __future__ import annotations

import hashlib
import io
import json
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Protocol

from psycopg2.extras import execute_values
from pydantic import SecretStr
from pymongo import DESCENDING
from pymongo.errors import BulkWriteError

from tiering import errors
from tiering.model.recovery import Beat
from tiering.stores.advisory_locks import Lock
from tiering.stores.limits import fetch_bytes, parse_json
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import is_duplicate_id, map_errors
from tiering.stores.ports import ObjectStore
from tiering.stores.postgres.connection import Postgres, execute, fetch, take_advisory_lock
from tiering.stores.redis.errors import connect_redis, map_redis_errors

COLLECTION = "tiering_heartbeat"
PREFIX = "heartbeat/"
_BYTES_MAX = 1 << 20
KEY = "tiering:heartbeat:{%s}"
TAGS = ("03", "0b", "02", "0c", "01", "0d", "00", "0a")
"""The hash tags of the heartbeat streams, one in each eighth of Redis Cluster's slot range.

A heartbeat written to all of them reaches every master of a cluster with up to eight masters.
"""

STREAM_LENGTH = 900
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)

_TABLE = """
CREATE SCHEMA IF NOT EXISTS tiering;
CREATE TABLE IF NOT EXISTS tiering.heartbeat (
    chain  text        NOT NULL,
    seq    bigint      NOT NULL,
    at     timestamptz NOT NULL,
    digest text        NOT NULL,
    PRIMARY KEY (chain, seq)
) WITH (autovacuum_analyze_threshold = 10000);  -- to the WAL archiver, each ANALYZE is a real commit
CREATE INDEX IF NOT EXISTS heartbeat_at ON tiering.heartbeat (at);
"""


class BeatLedger(Protocol):
    """The interface for writing and reading the heartbeats in one database or bucket.

    A heartbeat is a small record written at regular intervals, which shows how much data a restore or a replica is
    missing. The methods raise StoreUnavailable while the server is unreachable, and can be retried.
    """

    @property
    def name(self) -> str:
        """The name of the database or bucket in the backup catalogue, in the form `<store>/<source>`."""

    @property
    def every(self) -> timedelta:
        """The interval between two heartbeats."""

    def append(self, beats: Sequence[Beat]) -> None:
        """Store heartbeats durably and in order. Duplicates are ignored."""

    def read(self, limit: int) -> list[Beat]:
        """Return the newest heartbeats, oldest first."""

    def delete_before(self, before: datetime) -> None:
        """Delete the heartbeats older than `before`. They are only needed to check a restore to such an early time."""


@dataclass(frozen=True)
class PostgresBeats:
    """Stores heartbeats in the PostgreSQL table `tiering.heartbeat`."""

    name: str
    database: Postgres
    every: timedelta = timedelta(seconds=1)

    def prepare(self) -> None:
        """Create the table if it does not exist."""
        with self.database.transaction("prepare heartbeat", self.name) as connection:
            # `tiering install` also creates the schema, and concurrent CREATEs conflict in the system catalog.
            take_advisory_lock(connection, Lock.INSTALL)
            execute(connection, _TABLE)

    def append(self, beats: Sequence[Beat]) -> None:
        """Insert heartbeats, ignoring duplicates."""
        try:
            self._insert(beats)
        except errors.NotFound:
            self.prepare()
            self._insert(beats)

    def _insert(self, beats: Sequence[Beat]) -> None:
        statement = "INSERT INTO tiering.heartbeat (chain, seq, at, digest) VALUES %s ON CONFLICT DO NOTHING"
        with (
            self.database.transaction("append heartbeat", self.name, lock_timeout_ms=2000) as connection,
            connection.cursor() as cursor,
        ):
            execute_values(cursor, statement, [(b.chain, b.seq, b.at, b.digest) for b in beats], page_size=1000)

    def read(self, limit: int) -> list[Beat]:
        """Return the newest heartbeats, oldest first."""
        statement = "SELECT chain, seq, at, digest FROM tiering.heartbeat ORDER BY at DESC, seq DESC LIMIT %s"
        with self.database.transaction("read heartbeat", self.name, read_only=True) as connection:
            try:
                rows = fetch(connection, "SELECT to_regclass('tiering.heartbeat')")
                rows = fetch(connection, statement, (limit,)) if rows[0][0] else []
            except errors.NotFound:
                rows = []
        return [Beat(chain, seq, at.astimezone(UTC), digest) for chain, seq, at, digest in reversed(rows)]

    def delete_before(self, before: datetime) -> None:
        """Delete the heartbeats older than a time."""
        with self.database.transaction("forget heartbeats", self.name) as connection:
            execute(connection, "DELETE FROM tiering.heartbeat WHERE at < %s", (before,))


@dataclass(frozen=True)
class MongoBeats:
    """Stores heartbeats in the MongoDB collection `tiering_heartbeat`."""

    name: str
    database: MongoDatabase
    every: timedelta = timedelta(seconds=1)

    def append(self, beats: Sequence[Beat]) -> None:
        """Insert heartbeats, ignoring duplicates."""
        documents = [{"_id": f"{beat.chain}:{beat.seq:012d}", **_beat_fields(beat), "at": beat.at} for beat in beats]
        with map_errors("append heartbeat", self.name):
            try:
                self.database.writable_collection(COLLECTION).insert_many(documents, ordered=False)
            except BulkWriteError as exc:
                if not all(is_duplicate_id(error) for error in (exc.details or {}).get("writeErrors", [{}])):
                    raise

    def read(self, limit: int) -> list[Beat]:
        """Return the newest heartbeats, oldest first."""
        with map_errors("read heartbeat", self.name):
            order = [("at", DESCENDING), ("seq", DESCENDING)]
            documents = list(self.database.collection(COLLECTION).find().sort(order).limit(limit))
        # The client returns dates as milliseconds, to support those beyond Python's range of years.
        return [_parse_beat(document, COLLECTION) for document in reversed(documents)]

    def delete_before(self, before: datetime) -> None:
        """Delete the heartbeats older than a time."""
        with map_errors("forget heartbeats", self.name):
            self.database.writable_collection(COLLECTION, is_deletion=True).delete_many({"at": {"$lt": before}})


class RedisBeats:
    """Stores heartbeats in eight Redis streams, spread over the hash slots so that every master holds a stream."""

    every = timedelta(seconds=1)

    def __init__(self, name: str, url: SecretStr) -> None:
        self.name = name
        self._url = url
        self._client: Any = None
        self._lock = threading.Lock()

    def append(self, beats: Sequence[Beat]) -> None:
        """Append heartbeats to each of the eight streams.

        They become durable as the server's `appendfsync` setting determines, usually within one second.
        """
        with self._map_errors("append heartbeat"):
            for tag in TAGS:
                tail = self._get_client().xrevrange(KEY % tag, count=1)
                last_beat = _parse_beat(tail[0][1], PREFIX) if tail else None
                pipeline = self._get_client().pipeline(transaction=False)
                for beat in beats:
                    if last_beat is None or last_beat.chain != beat.chain or last_beat.seq < beat.seq:
                        pipeline.xadd(KEY % tag, _beat_fields(beat), maxlen=STREAM_LENGTH, approximate=True)
                pipeline.execute()

    def read(self, limit: int) -> list[Beat]:
        """Return the newest heartbeats that every stream has."""
        by_stream: list[list[Beat]] = []
        with self._map_errors("read heartbeat"):
            for tag in TAGS:
                entries = self._get_client().xrevrange(KEY % tag, count=limit)
                by_stream.append([_parse_beat(fields, PREFIX) for _, fields in reversed(entries)])
        common_beats = set.intersection(*(set(beats) for beats in by_stream))
        return [beat for beat in by_stream[0] if beat in common_beats]

    def delete_before(self, before: datetime) -> None:
        """Do nothing, because `append` already limits the length of the Redis streams."""

    def close(self) -> None:
        """Close the connections; the object stays usable."""
        if self._client is not None:
            self._client.close()
            self._client = None

    def _get_client(self) -> Any:
        with self._lock:
            if self._client is None:
                self._client = connect_redis(self._url)
            return self._client

    @contextmanager
    def _map_errors(self, operation: str) -> Iterator[None]:
        try:
            with map_redis_errors(operation, self.name):
                yield
        except errors.StoreUnavailable:
            self.close()  # the cluster's topology may have changed when it is back
            raise


@dataclass(frozen=True)
class ObjectBeats:
    """Stores heartbeats in a bucket, as one small object per minute."""

    name: str
    objects: ObjectStore
    every: timedelta = timedelta(minutes=1)

    def append(self, beats: Sequence[Beat]) -> None:
        """Store only the newest of the heartbeats."""
        beat = beats[-1]
        data = json.dumps(_beat_fields(beat)).encode()
        key = f"{PREFIX}{beat.at:%Y%m%dT%H%M%S}-{beat.seq:012d}.json"
        with suppress(errors.AlreadyExists):
            self.objects.put_new(key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())

    def read(self, limit: int) -> list[Beat]:
        """Return the newest heartbeats. Only one per minute is stored, so their sequence numbers have gaps."""
        keys = [stat.key for stat in self.objects.list(PREFIX)][-limit:]
        return [_parse_beat(parse_json(fetch_bytes(self.objects, key, _BYTES_MAX), "read", key), key) for key in keys]

    def delete_before(self, before: datetime) -> None:
        """Delete the heartbeats older than a time."""
        bound = f"{PREFIX}{before:%Y%m%dT%H%M%S}"
        self.objects.delete([stat.key for stat in self.objects.list(PREFIX) if stat.key < bound])


def _parse_beat(fields: Any, subject: str) -> Beat:
    try:
        at = _EPOCH + timedelta(milliseconds=int(fields["at"]))
        return Beat(fields["chain"], int(fields["seq"]), at, fields["digest"])
    except (ValueError, TypeError, KeyError, OverflowError) as exc:
        raise errors.CorruptCopy(
            "read",
            subject,
            f"the record is not a valid heartbeat (a timestamp that Tiering writes to measure data loss): {exc}",
            "Check that no other program writes to this location.",
        ) from exc


def _beat_fields(beat: Beat) -> dict[str, Any]:
    milliseconds = (beat.at - _EPOCH) // timedelta(milliseconds=1)
    return {"chain": beat.chain, "seq": beat.seq, "at": milliseconds, "digest": beat.digest}
