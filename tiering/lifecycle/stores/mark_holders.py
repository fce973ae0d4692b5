"""Read and write the numbered markers (high-water marks) with which Tiering detects that a system was restored.

This module handles the markers on S3, in MongoDB, and in a hot PostgreSQL database that is separate from the metadata.

integrity/marks.py compares these markers with Tiering's metadata, to detect that one of those systems was restored.
"""

from __future__ import annotations

import hashlib
import io
import json
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

import tiering.sql
from tiering import errors
from tiering.lifecycle.plan.marks import HOT_MONGO, HOT_POSTGRES, LAKE, MARKS_COLLECTION, WARM_MONGO
from tiering.model.marks import Mark
from tiering.stores.advisory_locks import Lock
from tiering.stores.limits import fetch_bytes, parse_json
from tiering.stores.opening import Stores
from tiering.stores.ports import Bucket
from tiering.stores.postgres.connection import Postgres, execute, fetch_value, take_advisory_lock

if TYPE_CHECKING:
    from tiering.stores.mongo.documents import MongoDatabase

MARKS_PREFIX = "_marks/"
"""The S3 key prefix of the restore detection markers.

It sorts before the bucket's other keys, so a listing that contains a marker also contains the objects written before
it.
"""

WAIT_SECONDS = 5
"""How long to wait for a database or bucket that the current operation does not strictly need."""

_KEY = re.compile(re.escape(MARKS_PREFIX) + r"(\d{20}|declared)-([0-9a-f]{32})\.json")
_BYTES_MAX = 1 << 20


@dataclass(frozen=True, slots=True)
class HeldMarks:
    """The restore detection markers read from one database or bucket. For S3, this includes the IDs of declared
    restores.
    """

    marks: tuple[Mark, ...] = ()
    declarations: tuple[str, ...] = ()


class MarkHolder(Protocol):
    """The interface for reading and writing the numbered markers that reveal whether a database or bucket was
    restored.
    """

    def read(self, first_number: int) -> HeldMarks:
        """Read the restore detection markers. Those numbered below `first_number` may be omitted if there is a later
        one.
        """

    def write(self, mark: Mark, confirmed: int | None) -> None:
        """Write a restore detection marker, unless a later one is already there.

        If the database has just been restored to before the marker `confirmed`, nothing is written, so that the next
        check notices the restore. If `confirmed` is None, the marker is always written.
        """


@dataclass(frozen=True, slots=True)
class LakeHolder:
    """Stores each restore detection marker as a separate small S3 object, because objects are never overwritten."""

    objects: Bucket

    def read(self, first_number: int) -> HeldMarks:
        """List the restore detection markers on S3. Only their numbers and tokens are returned, which are part of their
        keys.
        """
        # Declarations sort after all numbered marks, so they are always part of the listing.
        after = f"{MARKS_PREFIX}{first_number:020d}" if first_number else ""
        keys = [match for stat in self.objects.list(MARKS_PREFIX, after=after) if (match := _KEY.fullmatch(stat.key))]
        marks = tuple(Mark(int(key[1]), key[2]) for key in keys if key[1] != "declared")
        # The lake is behind. Its older marks show how far.
        if first_number and not marks:
            return self.read(0)
        return HeldMarks(marks, tuple(key[2] for key in keys if key[1] == "declared"))

    def read_full_mark(self, mark: Mark) -> Mark:
        """Download the full content of a restore detection marker from S3. Return `mark` unchanged if it cannot be
        read.
        """
        return Mark.from_json(self._get(self.key(mark))) or mark

    def write(self, mark: Mark, confirmed: int | None) -> None:
        """Write a restore detection marker to S3 as a new object."""
        self._put(self.key(mark), mark.to_json())

    def declare(self, token: str, reason: str) -> None:
        """Write an S3 object that declares that a restore has happened, with the reason. This blocks moves until
        reconciled.
        """
        self._put(f"{MARKS_PREFIX}declared-{token}.json", {"reason": reason})

    def read_reason(self, token: str) -> str:
        """Read the reason from the S3 object that declares that a restore has happened."""
        document = self._get(f"{MARKS_PREFIX}declared-{token}.json")
        return str(document.get("reason", "")) if isinstance(document, dict) else "no reason could be read"

    @staticmethod
    def key(mark: Mark) -> str:
        """Return the S3 key of a restore detection marker."""
        return f"{MARKS_PREFIX}{mark.number:020d}-{mark.token}.json"

    def _get(self, key: str) -> Any:
        with suppress(errors.NotFound, errors.CorruptCopy):
            return parse_json(fetch_bytes(self.objects, key, _BYTES_MAX), "read", key)
        return None

    def _put(self, key: str, document: dict[str, Any]) -> None:
        data = json.dumps(document).encode()
        # The key is random, so an existing object is from an attempt of this request whose response was lost.
        with suppress(errors.AlreadyExists):
            self.objects.put_new(key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())


@dataclass(frozen=True, slots=True)
class MongoHolder:
    """Stores the restore detection marker of the hot or warm tier in one MongoDB document, with majority write concern.

    `seconds` is the timeout of each request.
    """

    documents: MongoDatabase
    tier: str
    seconds: float | None

    def read(self, first_number: int) -> HeldMarks:
        """Read the restore detection marker from its MongoDB document."""
        with self.documents.open_collection(
            MARKS_COLLECTION, "read the high-water mark of", self.seconds
        ) as collection:
            return _parse_held_marks(collection.find_one({"_id": self.tier}))

    def write(self, mark: Mark, confirmed: int | None) -> None:
        """Replace the restore detection marker in MongoDB, unless the stored one is newer, or is older than
        `confirmed`.
        """
        from pymongo.errors import DuplicateKeyError  # a query of tables does not need the driver

        where: dict[str, Any] = {"_id": self.tier}
        if confirmed is not None:
            where["number"] = {"$gte": confirmed, "$lt": mark.number}
        with self.documents.open_collection(
            MARKS_COLLECTION, "write the high-water mark of", self.seconds
        ) as collection:
            # A missing document is created only if no mark was confirmed: otherwise its absence is the evidence of a
            # restore. If a concurrent writer creates it first, the replacement is repeated without the upsert.
            with suppress(DuplicateKeyError):
                collection.replace_one(where, mark.to_json(), upsert=not confirmed)
                return
            collection.replace_one(where, mark.to_json())


@dataclass(frozen=True, slots=True)
class PostgresHolder:
    """Stores the restore detection marker in one row of the hot PostgreSQL database, if that is not the metadata
    database.
    """

    database: Postgres

    def read(self, first_number: int) -> HeldMarks:
        """Read the restore detection marker from PostgreSQL. Return no marker if the database does not have its table
        yet.
        """
        with self.database.transaction("read the high-water mark of", self.database.name) as connection:
            if fetch_value(connection, "SELECT to_regclass('tiering.hot_mark')") is None:
                return HeldMarks()
            return _parse_held_marks(fetch_value(connection, "SELECT mark FROM tiering.hot_mark"))

    def write(self, mark: Mark, confirmed: int | None) -> None:
        """Replace the restore detection marker in PostgreSQL, first creating its table if a restored database lacks
        it.
        """
        with self.database.transaction("write the high-water mark of", self.database.name) as connection:
            if fetch_value(connection, "SELECT to_regclass('tiering.hot_mark')") is None:
                take_advisory_lock(connection, Lock.INSTALL)
                execute(connection, tiering.sql.read("schemas"))
            execute(
                connection,
                """INSERT INTO tiering.hot_mark AS old (mark) SELECT %(mark)s::jsonb
                   WHERE coalesce(%(confirmed)s, 0) = 0 OR EXISTS (SELECT FROM tiering.hot_mark)
                   ON CONFLICT (only_row) DO UPDATE SET mark = excluded.mark WHERE %(confirmed)s::bigint IS NULL
                      OR (old.mark->>'number')::bigint BETWEEN %(confirmed)s AND %(number)s""",
                {"mark": json.dumps(mark.to_json()), "confirmed": confirmed, "number": mark.number},
            )


def _parse_held_marks(document: Any) -> HeldMarks:
    mark = Mark.from_json(document)
    return HeldMarks((mark,) if mark else ())


def open_mark_holders(stores: Stores, needs: frozenset[str]) -> dict[str, MarkHolder]:
    """Return an object that reads and writes restore detection markers for each configured database and bucket, by
    name.

    Those that are not in `needs` get a short timeout.
    """
    objects = stores.objects if LAKE in needs else stores.objects.with_timeout(WAIT_SECONDS)
    holders: dict[str, MarkHolder] = {LAKE: LakeHolder(objects)}
    if not stores.is_one_database:
        holders[HOT_POSTGRES] = PostgresHolder(stores.hot)
    if not stores.has_mongo:
        return holders
    hot = stores.hot_documents
    warm = stores.warm_documents
    if hot.is_configured:
        holders[HOT_MONGO] = MongoHolder(hot, "hot", None if HOT_MONGO in needs else WAIT_SECONDS)
    if warm.is_configured and warm.url.get_secret_value() != hot.url.get_secret_value():
        holders[WARM_MONGO] = MongoHolder(warm, "warm", None if WARM_MONGO in needs else WAIT_SECONDS)
    return holders
