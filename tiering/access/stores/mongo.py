"""Asynchronous MongoDB access: pymongo's AsyncMongoClient with timeouts and a circuit breaker."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any

from pydantic import SecretStr

from tiering import errors
from tiering.access import extras
from tiering.access.stores.breaker import CircuitBreaker
from tiering.stores.hints import SERVER_DOWN_HINT
from tiering.stores.login import log_in_async

if TYPE_CHECKING:
    import bson
    import pymongo
    from bson import raw_bson

    from tiering.stores.mongo import errors as mongo_errors
    from tiering.stores.mongo import write_records
else:
    write_records = extras.DOCUMENTS.module("tiering.stores.mongo.write_records")
    bson = extras.DOCUMENTS.module("bson")
    pymongo = extras.DOCUMENTS.module("pymongo")
    raw_bson = extras.DOCUMENTS.module("bson.raw_bson")
    mongo_errors = extras.DOCUMENTS.module("tiering.stores.mongo.errors")


Collation = dict[str, Any] | None

_HINT = SERVER_DOWN_HINT


@cache
def _codec() -> bson.CodecOptions[dict[str, Any]]:
    return bson.CodecOptions(tz_aware=True, datetime_conversion=bson.DatetimeConversion.DATETIME_AUTO)


def pack_documents(documents: Sequence[Mapping[str, Any]]) -> bytes:
    """Encode documents as concatenated BSON.

    Raises:
        PermanentError: a document cannot be encoded.
    """
    try:
        return b"".join([bson.encode(document, codec_options=_codec()) for document in documents])
    except (bson.errors.BSONError, OverflowError, TypeError, ValueError) as exc:
        raise errors.PermanentError(
            "write", "documents", " ".join(str(exc).split())[:500], "Convert the values to types that BSON supports."
        ) from exc


def unpack_documents(body: bytes) -> list[dict[str, Any]]:
    """Decode concatenated BSON documents. Raises PermanentError if PyMongo cannot."""
    try:
        return list(bson.decode_all(body, _codec()))
    except bson.errors.BSONError as exc:
        raise _bson_error("read", "documents", exc) from exc


def _bson_error(operation: str, subject: str, exc: Exception) -> errors.PermanentError:
    return errors.PermanentError(
        operation,
        subject,
        f"PyMongo cannot convert a value: {str(exc)[:500]}",
        "Use values that both BSON and Python can represent.",
    )


class AsyncMongoDatabase:
    """One MongoDB database. Connects lazily, and is bound to one event loop."""

    def __init__(self, url: SecretStr | None, name: str) -> None:
        self.name = name
        self.breaker = CircuitBreaker()
        self._url = url
        self._client: pymongo.AsyncMongoClient[dict[str, Any]] | None = None
        self._opened_for = 0
        self._seeds: frozenset[object] = frozenset()
        if url and extras.DOCUMENTS.is_installed:
            extras.load(mongo_errors)  # and with it the driver, which would take more than the first read's budget

    def __repr__(self) -> str:
        return f"AsyncMongoDatabase({self.name})"

    def _collection(self, name: str) -> Any:
        if self._url is None or not self._url.get_secret_value():
            raise mongo_errors.missing_url_error(self.name)
        try:
            if self._client is None or self._opened_for != hash(self._url):  # the password may have been rotated
                self._opened_for = hash(self._url)
                self._client = pymongo.AsyncMongoClient(
                    self._url.get_secret_value(),
                    appname="tiering-access",
                    serverSelectionTimeoutMS=2000,
                    connectTimeoutMS=2000,
                    tz_aware=True,
                )
                self._seeds = mongo_errors.known_members(self._client)
            return self._client.get_default_database(codec_options=_codec())[name]
        except pymongo.errors.PyMongoError, ValueError:
            raise mongo_errors.bad_url_error(self.name) from None

    async def find(
        self,
        collection: str,
        where: Mapping[str, Any],
        *,
        seconds: float,
        sort: Sequence[tuple[str, int]] = (),
        limit: int = 0,
        fields: Sequence[str] = (),
        collation: Collation = None,
    ) -> list[dict[str, Any]]:
        """Read documents.

        Raises:
            TimedOut: no reply within `seconds`.
            StoreUnavailable: the server is down, or its circuit breaker is open.
        """

        async def read() -> list[dict[str, Any]]:
            cursor = self._collection(collection).find(where, dict.fromkeys(fields, 1) or None, collation=collation)
            if sort:
                cursor = cursor.sort(list(sort))
            return list(await cursor.limit(limit).to_list())

        return list(await self._run(read, seconds, "read", collection))

    async def collation(self, collection: str, *, seconds: float) -> Collation:
        """Return a collection's default collation, for use on any server."""
        options = await self._run(lambda: self._collection(collection).options(), seconds, "read", collection)
        return {name: value for name, value in options.get("collation", {}).items() if name != "version"} or None

    async def match(
        self,
        dataset: str,
        documents: Sequence[bytes],
        where: Mapping[str, Any],
        *,
        seconds: float,
        collation: Collation = None,
    ) -> list[dict[str, Any]]:
        """Send BSON documents to MongoDB and return those that match `where`. Their total size must be below 16 MiB.

        Source: https://www.mongodb.com/docs/manual/reference/operator/aggregation/documents/
        """
        pipeline = [{"$documents": {"$literal": list(map(raw_bson.RawBSONDocument, documents))}}, {"$match": where}]

        async def read() -> list[dict[str, Any]]:
            cursor = await self._collection(dataset).database.aggregate(
                pipeline, batchSize=len(documents) + 1, collation=collation
            )
            return list(await cursor.to_list())

        return list(await self._run(read, seconds, "read", dataset))

    async def put(
        self, collection: str, documents: Sequence[Mapping[str, Any]], *, seconds: float, may_exist: bool
    ) -> None:
        """Upsert documents by `_id`, which is idempotent.

        Unless `may_exist`, a plain insert is tried first, and the upsert runs only after a duplicate key error.
        """

        async def write() -> None:
            target = self._collection(collection)
            if not may_exist:
                try:
                    await target.bulk_write(
                        [pymongo.InsertOne(dict(document)) for document in documents], ordered=False
                    )
                    return
                except pymongo.errors.BulkWriteError as exc:
                    codes = {problem.get("code") for problem in exc.details.get("writeErrors", ())}
                    if codes != {mongo_errors.DUPLICATE_KEY}:
                        raise
            await target.bulk_write(
                [pymongo.ReplaceOne({"_id": document["_id"]}, dict(document), upsert=True) for document in documents]
            )

        await self._run(write, seconds, "write", collection)

    async def record_replacements(
        self, collection: str, documents: Sequence[Mapping[str, Any]], *, seconds: float
    ) -> None:
        """Record that these documents are meant to replace their moved versions. Call this before writing them."""
        packed = [pack_documents([document]) for document in documents]
        updates = write_records.replacement_updates(collection, packed)
        if requests := [pymongo.UpdateOne(where, update, upsert=True) for where, update in updates]:
            records = write_records.COLLECTION
            await self._run(lambda: self._collection(records).bulk_write(requests), seconds, "write", collection)

    async def swap(
        self, collection: str, swaps: Sequence[tuple[dict[str, Any] | None, dict[str, Any]]], *, seconds: float
    ) -> None:
        """Compare and swap documents: for each (old, new) pair, replace `old` only if it is unchanged.

        If `old` is None, insert `new`.

        Raises:
            PermanentError: a document has changed meanwhile, and stays. Others may have been written.
        """
        requests = [
            pymongo.InsertOne(new)
            if old is None
            else pymongo.ReplaceOne({"_id": old["_id"], "$expr": {"$eq": ["$$ROOT", {"$literal": old}]}}, new)
            for old, new in swaps
        ]
        done = await self._run(lambda: self._collection(collection).bulk_write(requests), seconds, "write", collection)
        if done.acknowledged and done.inserted_count + done.matched_count < len(swaps):
            raise errors.PermanentError("write", collection, "the document was changed after this write")

    async def _run(self, action: Any, seconds: float, operation: str, subject: str) -> Any:
        extras.DOCUMENTS.require(operation, subject)
        if self.breaker.is_tripped and not self.breaker.allows(time.monotonic()):
            raise errors.StoreUnavailable(
                operation, subject, f"the circuit breaker of {self.name} is open after repeated failures", _HINT
            )
        try:
            with pymongo.timeout(seconds):
                result = await log_in_async(self._url or SecretStr(""), action, mongo_errors.is_login_refused)
        except pymongo.errors.PyMongoError as exc:
            problem = mongo_errors.translate_error(exc, operation, subject)
            if self._client is not None and mongo_errors.has_lost_replica_set(self._client, self._seeds):
                self._client = None  # not closed, because other calls may be using it
            is_slow_query = isinstance(exc, pymongo.errors.ExecutionTimeout)
            if isinstance(problem, errors.StoreUnavailable) and not is_slow_query:
                self.breaker.record_failure(time.monotonic())
            if mongo_errors.follows_refused_login(exc):  # callers treat any other StoreUnavailable as an outage
                raise errors.TimedOut(operation, subject, problem.cause, problem.hint) from exc
            if exc.timeout:
                cause = f"{self.name} did not respond within {seconds:g} s"
                raise errors.TimedOut(operation, subject, cause, _HINT) from exc
            raise problem from exc
        except (bson.errors.BSONError, OverflowError, ValueError) as exc:
            raise _bson_error(operation, subject, exc) from exc
        self.breaker.record_success()
        return result

    async def close(self) -> None:
        """Close the connections."""
        client = self._client
        self._client = None
        if client is not None:
            await client.close()
