"""Compare saved document versions with a MongoDB server's documents in a temporary SQLite file, to save memory."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any

from tiering.tradingagents.originals.plan import DELETED, VersionReference
from tiering.tradingagents.stubs.plan.manifest import StubMember

_REF = "key, at, id, version, size, subject, vault"
_SCHEMA = f"""
    CREATE TABLE stored (namespace, is_mark, saved, {_REF}, PRIMARY KEY (namespace, id, is_mark)) WITHOUT ROWID;
    CREATE VIEW latest AS SELECT v.*, m.saved AS deleted FROM stored v LEFT JOIN stored m
        ON (m.namespace, m.id, m.is_mark) = (v.namespace, v.id, 1) AND m.saved > v.saved WHERE NOT v.is_mark;
    CREATE TABLE trimmed (namespace, {_REF}, PRIMARY KEY (namespace, id)) WITHOUT ROWID;
    CREATE TABLE seen (namespace, id, document, deleted, PRIMARY KEY (namespace, id))"""
_UNSEEN = "NOT EXISTS (SELECT 1 FROM seen s WHERE s.namespace = r.namespace AND s.id = r.id)"


class VersionIndex:
    """A temporary SQLite index for comparing Tiering's saved copies with the documents on a MongoDB server.

    It holds each document's latest saved version and deletion, the versions of archived documents, and the documents
    that the current run has seen. Save times are in microseconds since 1970.
    """

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        database.executescript(_SCHEMA)

    def add_stored(self, rows: Iterable[tuple[str, VersionReference, int]]) -> None:
        """Add saved document versions to the index, as (collection, reference, save time) tuples in any order."""
        new_values = ", ".join(f"excluded.{name}" for name in _REF.split(", "))
        self._database.executemany(
            f"""INSERT INTO stored VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT (namespace, id, is_mark)
                DO UPDATE SET (saved, {_REF}) = (excluded.saved, {new_values}) WHERE excluded.saved > saved""",
            ((namespace, ref.version == DELETED, saved, *_ref_to_row(ref)) for namespace, ref, saved in rows),
        )

    def add_trimmed(self, namespace: str, refs: Iterable[VersionReference]) -> None:
        """Add to the index the versions of the documents that the gateway has moved out of MongoDB."""
        rows = ((namespace, *_ref_to_row(ref)) for ref in refs)
        self._database.executemany("INSERT OR REPLACE INTO trimmed VALUES (?, ?, ?, ?, ?, ?, ?, ?)", rows)

    def add_seen(self, namespace: str, documents: Mapping[str, bytes | None]) -> None:
        """Record that these documents exist on the MongoDB server.

        If a document's bytes are included, `self.documents` later yields that document.
        """
        rows = ((namespace, *item) for item in documents.items())
        self._database.executemany("INSERT OR REPLACE INTO seen VALUES (?, ?, ?, NULL)", rows)

    def add_deleted(self, namespace: str, documents: Mapping[str, bytes]) -> None:
        """Add the last saved contents of deleted documents to the index, so that the method `documents` yields them."""
        self._database.executemany(
            "INSERT INTO seen SELECT namespace, id, ?, deleted FROM latest WHERE namespace = ? AND id = ?",
            ((document, namespace, identity) for identity, document in documents.items()),
        )

    def versions(self, namespace: str, ids: Iterable[str]) -> dict[str, str]:
        """Map each `_id` to the hash of its latest saved version, omitting unsaved and deleted documents."""
        select = """SELECT id, version FROM latest
                    WHERE namespace = ? AND id IN (SELECT value FROM json_each(?)) AND deleted IS NULL"""
        return dict(self._database.execute(select, (namespace, json.dumps(list(ids)))))

    def latest_refs(self, namespace: str, ids: Iterable[str]) -> dict[str, VersionReference]:
        """Return the reference of the latest version by `_id`, omitting documents that are not stored."""
        select = f"SELECT {_REF} FROM latest WHERE namespace = ? AND id IN (SELECT value FROM json_each(?))"
        refs = map(_row_to_ref, self._database.execute(select, (namespace, json.dumps(list(ids)))))
        return {ref.id: ref for ref in refs}

    def last_versions(self, namespace: str) -> Iterator[tuple[VersionReference, int | None]]:
        """Yield each document's latest version in time order, with the time of its deletion if it was deleted."""
        select = f"SELECT deleted, {_REF} FROM latest WHERE namespace = ? ORDER BY at, id"
        return ((_row_to_ref(row[1:]), row[0]) for row in self._database.execute(select, (namespace,)))

    def are_latest(self, namespace: str, members: Sequence[StubMember]) -> bool:
        """Return whether each of these archived documents is the latest saved version, and is not marked as deleted."""
        select = """SELECT id, saved, version FROM latest
                    WHERE namespace = ? AND id IN (SELECT value FROM json_each(?)) AND deleted IS NULL"""
        rows = self._database.execute(select, (namespace, json.dumps([member.id for member in members])))
        names = {identity: (saved, version) for identity, saved, version in rows}
        return all((member.version or member.saved) in names.get(member.id, ()) for member in members)

    def forget(self, namespace: str) -> None:
        """Remove a collection's entries from the index."""
        for table in ("stored", "trimmed", "seen"):
            self._database.execute(f"DELETE FROM {table} WHERE namespace = ?", (namespace,))

    def omit_copies(self, namespace: str, preferred: str) -> None:
        """Stop yielding the documents of the collection `namespace` whose `_id` also occurs in `preferred`."""
        for table in ("stored", "seen"):
            exists = f"EXISTS (SELECT 1 FROM {table} p WHERE p.namespace = ? AND p.id = seen.id)"
            self._database.execute(f"DELETE FROM seen WHERE namespace = ? AND {exists}", (namespace, preferred))

    def unseen_refs(self, namespace: str) -> Iterator[VersionReference]:
        """Yield the latest saved version of each document that this run has not seen and is not marked as deleted."""
        return self._select_refs("latest", "deleted IS NULL", namespace)

    def unseen_trimmed(self, namespace: str) -> Iterator[VersionReference]:
        """Yield references to the documents that were moved out of MongoDB and that this run has not seen yet."""
        return self._select_refs("trimmed", "1", namespace)

    def deleted_refs(self, namespace: str, after: int) -> Iterator[VersionReference]:
        """Yield the last version of each unseen document that was marked as deleted after a time."""
        return self._select_refs("latest", f"deleted > {after:d}", namespace)

    def any_confidential(self) -> VersionReference | None:
        """Return a reference to any current document that is stored encrypted, or None if there is none."""
        select = f"SELECT {_REF} FROM latest WHERE vault IS NOT NULL AND deleted IS NULL LIMIT 1"
        return next(map(_row_to_ref, self._database.execute(select)), None)

    def last_deletion(self, namespace: str) -> int:
        """Return when a document was last marked as deleted, or 0."""
        select = "SELECT max(saved) FROM stored WHERE namespace = ? AND is_mark"
        return int(self._database.execute(select, (namespace,)).fetchone()[0] or 0)

    def documents(self, namespace: str) -> Iterator[tuple[bytes, int | None]]:
        """Yield (BSON, deletion time) for a collection's indexed documents, in `_id` order and with deleted ones last.

        The deletion time is None for a document that is not deleted.
        """
        select = "SELECT document, deleted FROM seen WHERE namespace = ? AND document IS NOT NULL AND deleted {}"
        for condition in ("IS NULL ORDER BY id", "IS NOT NULL"):
            yield from self._database.execute(select.format(condition), (namespace,))

    def _select_refs(self, table: str, condition: str, namespace: str) -> Iterator[VersionReference]:
        """Yield references to the documents that this run has not seen, sorted so that a batch needs few Parquet files.

        SQLite reads all rows to sort them, so the caller may write to the index while it iterates.
        """
        select = f"""SELECT {_REF} FROM {table} r WHERE namespace = ? AND {condition} AND {_UNSEEN}
                     ORDER BY substr(at, 1, 4), key, at, id"""
        return map(_row_to_ref, self._database.execute(select, (namespace,)))


def _row_to_ref(row: tuple[Any, ...]) -> VersionReference:
    return VersionReference(row[0], datetime.fromisoformat(row[1]), *row[2:])


def _ref_to_row(ref: VersionReference) -> tuple[Any, ...]:
    return ref.key, ref.at.isoformat(), *ref[2:]
