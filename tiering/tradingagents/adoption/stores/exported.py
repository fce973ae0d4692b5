"""Buffer the documents of a TradingAgents-CN export in BSON files, so that they can be read like a database."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import IO, Any

from bson import decode_file_iter, encode, json_util
from bson.errors import BSONError
from bson.objectid import ObjectId

from tiering.tradingagents.adoption.stores.mongo import CODEC, MAIN_DATABASE, CollectionStats, Filters

_EXTENDED: json_util.JSONOptions = json_util.JSONOptions(tz_aware=True)


class ExportedCollections:
    """The collections of a TradingAgents-CN export, buffered as BSON files in a directory.

    The caller parses the JSON and its timestamps, and then adds the documents.

    Attributes:
        left_out: The number of documents in each collection that is not loaded.
        by_file: The collections to which each export file has added documents.
    """

    databases = (MAIN_DATABASE,)

    def __init__(self, directory: Path) -> None:
        self.left_out = Counter[str]()
        self.by_file: dict[Path, set[str]] = {}
        self._directory = directory
        self._files: dict[str, IO[bytes]] = {}
        self._counts = Counter[str]()

    def add(self, collection: str, document: Mapping[str, Any]) -> None:
        """Append a document to a collection's file. If it has no `_id`, a hash of its content is used.

        Raises:
            ValueError: the document cannot be encoded as BSON.
        """
        values = dict(document)
        identity = values.pop("_id", None)
        if isinstance(identity, str) and ObjectId.is_valid(identity):
            identity = ObjectId(identity)
        try:
            content = encode({"_id": identity} | values, codec_options=CODEC)
            if identity is None:
                name = hashlib.blake2b(content, digest_size=16).hexdigest()
                content = encode({"_id": name} | values, codec_options=CODEC)
        except (BSONError, OverflowError, TypeError, RecursionError) as exc:
            raise ValueError(str(exc)) from exc
        if collection not in self._files:
            self._files[collection] = self._path(collection).open("wb")
        self._files[collection].write(content)
        self._counts[collection] += 1

    def collections(self) -> list[CollectionStats]:
        """List the non-empty collections, sorted by name."""
        for file in self._files.values():
            file.flush()
        sizes = {name: self._path(name).stat().st_size for name in self._counts}
        return [
            CollectionStats(MAIN_DATABASE, name, count, sizes[name]) for name, count in sorted(self._counts.items())
        ]

    def read(
        self, collection: str, fields: Mapping[str, Any] | None = None, filters: Filters | None = None
    ) -> Iterator[dict[str, Any]]:
        """Yield all documents of a collection in insertion order, ignoring `fields` and `filters`."""
        if collection in self._files:
            self._files[collection].flush()
            with self._path(collection).open("rb") as file:
                yield from decode_file_iter(file, CODEC)

    def close(self) -> None:
        """Close the files."""
        for file in self._files.values():
            file.close()

    def _path(self, collection: str) -> Path:
        name = hashlib.blake2b(collection.encode("utf-8", "replace"), digest_size=8).hexdigest()
        return self._directory / f"{name}.bson"


def decode_extended_json(document: dict[str, Any]) -> dict[str, Any]:
    """Decode MongoDB Extended JSON, such as `{"$oid": "…"}` and `{"$date": "…"}`. Raises ValueError if invalid."""
    try:
        return {name: _decode_value(value) for name, value in document.items()}
    except (BSONError, TypeError, KeyError, OverflowError) as exc:
        raise ValueError(str(exc)) from exc


def _decode_value(value: Any) -> Any:
    if isinstance(value, list):
        return [_decode_value(item) for item in value]
    if not isinstance(value, dict):
        return value
    fields = {name: _decode_value(item) for name, item in value.items()}
    return json_util.object_hook(fields, _EXTENDED) if any(name.startswith("$") for name in fields) else fields
