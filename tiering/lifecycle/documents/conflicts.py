"""Find hot MongoDB documents that differ from the moved document with the same `_id`, for no reason that is known.

An upsert such as `$set` does not find a document that has been moved, so it inserts a new document with only the
updated fields. This module finds such *conflicts* by comparing the two versions, and writes nothing. The moved version
stays in its tier, where erasure, retention and legal holds still apply to it. guard.py stops moves that would overwrite
it, and lifecycle/resolve.py resolves the conflict.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property

from tiering.lifecycle.documents import locations
from tiering.lifecycle.documents.lake_documents import read_file_batches, search_files
from tiering.model import Dataset, Tier, Unit
from tiering.model.batching import batched
from tiering.model.document_time import Filter
from tiering.policy.spans import overlaps_any
from tiering.stores.bson.batches import DIGEST_BYTES, RawBatch, document_keys, documents_by_key
from tiering.stores.bson.columns import ID_COLUMN
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.ledger.conflicts import list_resolutions
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.superseded import list_superseded
from tiering.stores.mongo.move_journal import id_hash, list_journaled_units, read_unsettled
from tiering.stores.mongo.remove import id_groups, ids_filter
from tiering.stores.mongo.versions import may_have_any
from tiering.stores.mongo.write_records import is_replacement
from tiering.stores.opening import Stores

MovedVersions = dict[bytes, tuple[bytes, Unit | None]]
"""Maps an encoded `_id` to the BSON of the moved document and the time range that contains it."""

KEYS_PER_PASS = 200_000
"""The maximum number of `_id`s that are kept in memory and searched for in one pass over the Parquet files."""


@dataclass(frozen=True, slots=True)
class VersionPair:
    """Two versions of a MongoDB document: the one in the hot tier, and the older, moved one that it hides.

    `unit` is the time range that contains the moved version, or None if that version has no valid time.
    """

    key: bytes
    hot: bytes
    moved: bytes
    unit: Unit | None = None

    @property
    def moved_digest(self) -> bytes:
        """The hash to record when the user allows any hot version of the document to replace this moved version."""
        return digest_of(self.moved)

    @property
    def pair_digest(self) -> bytes:
        """The hash to record when the user allows only this hot version of the document to replace this moved
        version.
        """
        return digest_of(self.moved + self.hot)

    @property
    def digests(self) -> set[bytes]:
        """The hashes that, if any of them has been recorded, mean that the user has resolved the conflict between these
        versions.
        """
        return {self.moved_digest, self.pair_digest, whole_digest(self.hot)}


class ConflictFinder:
    """Finds hot MongoDB documents that must not replace the moved document with the same `_id`.

    The list of moved time ranges is read once, on first use.

    Args:
        ranges: Search only the Parquet files that overlap one of these periods. None searches all files.
        required: A time range whose file must be readable. Other unreadable files are skipped.
        skips_damaged: False for a read, which cannot rule out a conflict with a missing or damaged file.
    """

    def __init__(
        self,
        stores: Stores,
        dataset: Dataset,
        ranges: Sequence[tuple[datetime, datetime]] | None = None,
        required: Unit | None = None,
        *,
        skips_damaged: bool = True,
    ) -> None:
        self._skips_damaged = skips_damaged
        self._stores = stores
        self._dataset = dataset
        self._ranges = ranges
        self._required = required
        self._hot = locations.hot_collection(stores, dataset)
        self._warm = locations.warm_collection(stores, dataset)

    @cached_property
    def resolutions(self) -> set[bytes]:
        """The hashes of the conflicting document versions that the user has already resolved."""
        with self._stores.warm.transaction("list resolutions of", self._dataset.name, read_only=True) as connection:
            return list_resolutions(connection, self._dataset.name)

    @cached_property
    def records(self) -> list[UnitRecord]:
        """The moved time ranges to search for conflicts. Empty if the policy lets any document replace a moved
        version.
        """
        if self._dataset.late == "replace":
            return []
        records = self._stores.ledger.units(self._dataset.name, fingerprints=False)
        return [record for record in records if record.tier in (Tier.WARM, Tier.COLD)]

    @cached_property
    def _unsettled_hashes(self) -> set[bytes]:
        """The hashed `_id`s of the documents that are on their way out of the hot collection, or back into it."""
        hot = self._hot
        names = list_journaled_units(hot.documents, hot.collection)
        units = [record.unit for record in self.records if record.unit.name in names]
        return set[bytes]().union(*(read_unsettled(hot.documents, hot.collection, unit) for unit in units))

    def is_open(self, pair: VersionPair) -> bool:
        """Return whether two versions of a document differ, and nothing shows that the hot one replaces the other."""
        if self._dataset.late == "replace" or pair.hot == pair.moved:
            return False
        if not self.resolutions.isdisjoint(pair.digests) or id_hash(pair.key) in self._unsettled_hashes:
            return False
        return not is_replacement(self._hot.documents, self._hot.collection, pair.hot)

    def conflicting_keys(self, keys: Collection[bytes]) -> set[bytes]:
        """Return the `_id` keys whose hot document has an unresolved conflict with its moved version."""
        return self.confirm({pair.key for pair in self.find_pairs(keys) if self.is_open(pair)})

    def confirm(self, keys: Collection[bytes]) -> set[bytes]:
        """Search again for conflicts that were found, because a move may have begun or ended during the search."""
        finder = ConflictFinder(
            self._stores, self._dataset, self._ranges, self._required, skips_damaged=self._skips_damaged
        )
        return {pair.key for pair in finder.find_pairs(keys) if finder.is_open(pair)}

    def find_conflicts_with(self, moved: RawBatch) -> set[bytes]:
        """Return the keys of the documents in `moved` that have an unresolved conflict with their hot version."""
        if self._dataset.late == "replace":
            return set()
        versions: MovedVersions = {key: (document, None) for key, document in documents_by_key(moved).items()}
        return {pair.key for pair in self.pair_with_hot(versions) if self.is_open(pair)}

    def find_all_pairs(self, where: Filter | None = None) -> Iterator[VersionPair]:
        """Pair each hot document, optionally filtered by `where`, with its moved version if there is one."""
        if not self.records:
            return
        keys: list[bytes] = []
        order = "" if where else ID_COLUMN  # a filter may have a better index
        for batch in self._hot.documents.read_matching(self._hot.collection, where or {}, order, [ID_COLUMN]):
            keys += document_keys(batch)
            if len(keys) >= KEYS_PER_PASS:
                yield from self.find_pairs(keys)
                keys = []
        yield from self.find_pairs(keys)

    def find_pairs(self, keys: Collection[bytes]) -> Iterator[VersionPair]:
        """Yield the hot and moved versions for each of these keys that has both."""
        for versions in self.find_moved(keys):
            yield from self.pair_with_hot(versions)

    def pair_with_hot(self, versions: MovedVersions) -> Iterator[VersionPair]:
        """Pair each moved version with the hot document that has the same `_id`, if there is one."""
        for batch in read_by_keys(self._hot, versions):
            for key, document in documents_by_key(batch).items():
                if key in versions:  # a collation finds other spellings too
                    yield VersionPair(key, document, *versions[key])

    def find_moved(self, keys: Collection[bytes]) -> Iterator[MovedVersions]:
        """Look up documents by `_id` in the warm and cold tiers, and yield their newest versions and time ranges in
        batches.
        """
        if keys and self.records:
            for chunk in batched(keys, KEYS_PER_PASS):
                yield from self._find_in_one_pass(chunk)

    def _find_in_one_pass(self, keys: Collection[bytes]) -> Iterator[MovedVersions]:
        # A warm version takes precedence over a cold one, so the lake is searched only for the remaining keys.
        remaining_keys = set(keys)
        for batch in read_by_keys(self._warm, keys):
            versions = {}
            times = document_times(self._dataset, batch)
            for (key, document), at in zip(documents_by_key(batch).items(), times, strict=True):
                unit = self._unit_at(at) if at else None
                # A dated document outside every unit is trash, or the copy of an open move.
                if unit or not at:
                    versions[key] = document, unit
            remaining_keys.difference_update(versions)
            yield versions

        cold = [record for record in self.records if record.tier is Tier.COLD and self._is_in_ranges(record.unit)]
        found = search_files(self._stores, cold, remaining_keys, self._required, skips_damaged=self._skips_damaged)
        for record, found_keys in found:
            with self._stores.warm.transaction("list superseded of", record.unit.name, read_only=True) as connection:
                superseded = list_superseded(connection, self._dataset.name, record.unit.begin)
            if wanted_keys := set(found_keys) - {entry.key for entry in superseded}:
                for batch in read_file_batches(self._stores, self._dataset, record):
                    rows = ((row, key) for row, key in enumerate(document_keys(batch)) if key in wanted_keys)
                    yield {key: (batch.document(row), record.unit) for row, key in rows}

    def _unit_at(self, at: datetime) -> Unit | None:
        index = bisect_right(self.records, at, key=lambda record: record.unit.begin) - 1
        return self.records[index].unit if index >= 0 and at < self.records[index].unit.end else None

    def _is_in_ranges(self, unit: Unit) -> bool:
        return self._ranges is None or overlaps_any(unit.begin, unit.end, self._ranges)


def digest_of(document: bytes) -> bytes:
    """Return the BLAKE2b hash of a document's BSON."""
    return hashlib.blake2b(document, digest_size=DIGEST_BYTES).digest()


def whole_digest(hot: bytes) -> bytes:
    """Return the hash to record when the user allows this hot document to replace any moved version."""
    return digest_of(b"whole" + hot)


def document_times(dataset: Dataset, batch: RawBatch) -> list[datetime | None]:
    """Return the timestamp of each document in the batch, or None for a document without a valid timestamp."""
    return list(to_lake_batch(batch, dataset)[0].column(dataset.time_column).to_pylist())


def read_by_keys(place: locations.DatasetCollection, keys: Iterable[bytes]) -> Iterator[RawBatch]:
    """Read the documents with these keys. Cheap if the collection has none of them."""
    for group in id_groups(sorted(keys)):
        if may_have_any(place.documents, place.collection, group):
            yield from place.documents.read_matching(place.collection, ids_filter(group))
