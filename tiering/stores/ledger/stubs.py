"""Record the groups of documents that Tiering's MongoDB proxy (the gateway) has moved out of MongoDB.

Each group is represented by a small record, called a stub, with a manifest that lists the group's documents. This
module stores the records in the PostgreSQL tables `tiering.stub` and `tiering.trimmed_collection`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any

from tiering.stores.postgres.connection import Postgres, execute, fetch
from tiering.stores.postgres.partitions import relation_exists

KEPT_FOR = timedelta(days=366)
"""How long to keep the record of archived documents after they return to MongoDB. Restoring an old dump needs it."""
_SUBJECT = "the record of stubs"
_NAME = "replace(digest::text, '-', '')"
_MANIFESTS_AT_ONCE = 500


class StubTables:
    """Reads and writes the records of stubs, the placeholders for groups of documents that were moved out of MongoDB.

    A stub's manifest, which lists its documents, is treated as opaque bytes. Reads return no rows if Tiering's metadata
    tables are not installed.
    """

    def __init__(self, ledger: Postgres) -> None:
        self._ledger = ledger

    def identity_rows(self) -> list[tuple[str, str | None, str]]:
        """List the MongoDB collections from which documents have been moved out, each with two collection UUIDs.

        Each row holds the namespace, the UUID of the collection that lacks the documents, and the UUID of a complete
        copy.
        """
        return self._read("SELECT namespace, stubs_uuid, complete_uuid FROM tiering.trimmed_collection")

    def put_identity(self, namespace: str, stubs_uuid: str | None, *, has_stubs: bool = True) -> None:
        """Record the UUID of the MongoDB collection from which documents were moved out, or None if it lacks none any
        more.

        If this is the namespace's first record and `has_stubs` is true, as after the loss of the ledger, the history of
        earlier removals is marked as unknown.
        """
        statement = """INSERT INTO tiering.trimmed_collection AS c (namespace, stubs_uuid, forgotten_until)
                       VALUES (%s, %s, CASE WHEN %s THEN now() END)
                       ON CONFLICT (namespace) DO UPDATE SET stubs_uuid = excluded.stubs_uuid, complete_uuid = ''
                       WHERE c.stubs_uuid IS DISTINCT FROM excluded.stubs_uuid OR c.complete_uuid <> ''"""
        self._write(statement, namespace, stubs_uuid, has_stubs)

    def put_complete(self, namespace: str, uuid: str) -> None:
        """Record that the copy of a collection with this UUID has all its documents."""
        self._write("UPDATE tiering.trimmed_collection SET complete_uuid = %s WHERE namespace = %s", uuid, namespace)

    def add_packed(self, namespace: str, rows: Mapping[str, tuple[datetime, bytes]]) -> None:
        """Record groups of documents that were moved out of a MongoDB collection.

        `rows` maps the name of each group's document list (its manifest) to the time of the removal and the list's
        bytes.
        """
        statement = """INSERT INTO tiering.stub (namespace, digest, trimmed_at, manifest)
                       SELECT %s, * FROM unnest(%s::uuid[], %s::timestamptz[], %s::bytea[])
                       ON CONFLICT (namespace, digest) DO UPDATE SET ended_at = NULL, manifest = excluded.manifest"""
        if rows:
            self._write(statement, namespace, list(rows), *map(list, zip(*rows.values(), strict=True)))

    def end(self, namespace: str, names: Collection[str]) -> None:
        """Record that the placeholders (stubs) of these groups of archived documents no longer exist in MongoDB."""
        statement = """UPDATE tiering.stub SET ended_at = now()
                       WHERE namespace = %s AND digest = ANY(%s::uuid[]) AND ended_at IS NULL"""
        if names:
            self._write(statement, namespace, list(names))

    def forget_ended(self) -> None:
        """Delete the records of placeholders for archived documents (stubs) that ended more than `KEPT_FOR` ago."""
        statement = """WITH gone AS (DELETE FROM tiering.stub WHERE ended_at < now() - %s RETURNING namespace, ended_at)
                       UPDATE tiering.trimmed_collection c SET forgotten_until = g.at
                       FROM (SELECT namespace, max(ended_at) AS at FROM gone GROUP BY 1) g
                       WHERE g.namespace = c.namespace"""
        self._write(statement, KEPT_FOR)

    def is_forgotten(self, namespace: str, at: datetime) -> bool:
        """Return whether the record of which documents were archived out of a collection at time `at` may be
        incomplete.
        """
        statement = """SELECT 1 FROM tiering.trimmed_collection
                       WHERE namespace = %s AND coalesce(forgotten_until, '-infinity') < %s"""
        return not self._read(statement, namespace, at)

    def names(self, namespace: str, at: datetime | None = None) -> list[str]:
        """List the names of the groups of documents that are archived out of a collection, oldest first.

        With `at`, list the groups that were archived at that time instead.
        """
        statement = f"""SELECT {_NAME} FROM tiering.stub
                        WHERE namespace = %s AND trimmed_at <= coalesce(%s::timestamptz, 'infinity')
                        AND (ended_at IS NULL OR ended_at > %s) ORDER BY trimmed_at"""
        return [name for (name,) in self._read(statement, namespace, at, at)]

    def known_names(self, namespace: str) -> set[str]:
        """Return the names of all recorded groups of archived documents of a collection, including groups that have
        ended.
        """
        return {name for (name,) in self._read(f"SELECT {_NAME} FROM tiering.stub WHERE namespace = %s", namespace)}

    def packed_manifests(self, namespace: str, names: Sequence[str]) -> Iterator[bytes]:
        """Yield the encoded document list (manifest) of each named group of archived documents, in the given order."""
        statement = """SELECT manifest FROM unnest(%s::uuid[]) WITH ORDINALITY wanted (digest, place)
                       JOIN tiering.stub USING (digest) WHERE namespace = %s ORDER BY place"""
        for begin in range(0, len(names), _MANIFESTS_AT_ONCE):
            for (packed,) in self._read(statement, list(names[begin : begin + _MANIFESTS_AT_ONCE]), namespace):
                yield bytes(packed)

    def _read(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        with self._ledger.transaction("read", _SUBJECT, read_only=True) as connection:
            return fetch(connection, statement, values) if relation_exists(connection, "tiering.stub") else []

    def _write(self, statement: str, *values: object) -> None:
        with self._ledger.transaction("write", _SUBJECT) as connection:
            execute(connection, statement, values)
