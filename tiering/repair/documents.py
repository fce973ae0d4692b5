"""Recover a MongoDB collection's deleted or changed documents from a restored backup, for `tiering repair`.

Documents are identified by their `_id`, and are compared and written as raw BSON.
"""

from __future__ import annotations

import hashlib
import logging
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property, partial
from typing import Any, override

from tiering import errors
from tiering.backup.api import backed_up_stores
from tiering.lifecycle.documents import document_times, read_file_batches, warm_collection, without_ids
from tiering.lifecycle.lake import require_all_readable
from tiering.lifecycle.plan import subject_path
from tiering.model import Dataset, Form, Tier, Unit
from tiering.model.backup import StoreName
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.model.repair import (
    DIFFERING,
    EXAMPLE_ROWS,
    NAMED_ROWS_MAX,
    ExampleRow,
    RepairRequest,
    RowState,
    TableDifference,
)
from tiering.model.subjects import IdType
from tiering.model.text import TimeStyle, format_time
from tiering.policy.spans import merge_ranges
from tiering.query import retry_after_moves
from tiering.repair.comparison import NOT_HOT, NOT_TRIED, REFUSALS_MAX, UNFINISHED_PREFIX, UNKNOWN_NAME, Comparison
from tiering.repair.stores import mongo
from tiering.repair.stores.mongo import DocumentEntry, DocumentSelection
from tiering.repair.units import list_changed_units, list_expired_units, list_stored_units, load_earlier_units
from tiering.settings import load_settings
from tiering.stores.bson.batches import RawBatch, document_keys, documents_by_key
from tiering.stores.bson.edit import join_fields, split_fields
from tiering.stores.bson.subjects import identify_value
from tiering.stores.bson.text import format_id
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.ledger.audit import list_actions_since
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.superseded import list_superseded
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.indexes import MARKER_INDEX, is_own
from tiering.stores.opening import Stores
from tiering.stores.progress import Progress

log = logging.getLogger(__name__)

FIELDS_SHOWN_MAX = 20
CHARACTERS_SHOWN_MAX = 100


def list_stores_to_restore(stores: Stores, request: RepairRequest) -> list[StoreName]:
    """Validate a collection's repair request, and list the stores that must be restored for it.

    Raises BadArgument for any mistake that can be detected before the restore.
    """
    mongo.parse_filter(request.where)
    stores.hot_documents.ping()
    if any("." in name for name in request.columns):
        raise errors.BadArgument(
            "repair",
            request.name,
            "a nested field was specified, but only whole fields at the top level of a document can be compared",
            "Specify a top-level field, without a dot.",
        )
    if request.into and stores.hot_documents.exists(request.into):
        raise errors.BadArgument(
            "repair into",
            request.into,
            "that collection exists already",
            "Give --into the name of a collection that does not exist yet.",
        )
    if not stores.hot_documents.exists(request.name):
        log.warning(UNKNOWN_NAME, "collection", request.name)
    dataset = _find_dataset(stores, request.name)
    if dataset is None or not dataset.is_tiered:
        return [StoreName.MONGODB]
    # Only the earlier ledger says which documents had moved. But a driver cannot delete those, only hide them.
    may_be_missing = list_actions_since(stores.warm, dataset.name, request.to) & {"delete", "untier", "undo"}
    may_be_changed = RowState.CHANGED in request.chosen_states and list_stored_units(stores, dataset)
    if (may_be_missing or may_be_changed) and StoreName.POSTGRESQL in backed_up_stores(load_settings()):
        return [StoreName.MONGODB, StoreName.POSTGRESQL]
    return [StoreName.MONGODB]


def _find_dataset(stores: Stores, collection: str) -> Dataset | None:
    collections = (dataset for dataset in stores.policies.datasets if dataset.form is Form.DOCUMENTS)
    return next((dataset for dataset in collections if dataset.hot_collection == collection), None)


@dataclass
class DocumentComparison(Comparison):
    """Compares a collection in a restored backup with production, and writes back the selected documents.

    Documents that are unchanged in the hot collection are only counted.
    """

    _equal_count: int = 0
    _replaced_count: int = 0
    _differing_count: int = 0
    _differing_keys: list[str] = field(default_factory=list)
    _options: Mapping[str, Any] = field(default_factory=dict)
    _indexes: Sequence[dict[str, Any]] = ()
    _known_units: Sequence[UnitRecord] = ()

    @property
    @override
    def datasets(self) -> list[Dataset]:
        dataset = _find_dataset(self.stores, self.request.name)
        return [dataset] if dataset else []

    @cached_property
    def _tiered_dataset(self) -> Dataset | None:
        return next((dataset for dataset in self.datasets if dataset.is_tiered), None)

    @cached_property
    def _selection(self) -> DocumentSelection:
        return DocumentSelection(self.side.hot_documents)

    @override
    def compare(self) -> None:
        name = self.request.name
        dataset = self._tiered_dataset
        self._selection.reset()
        self._read_definition()
        if dataset and StoreName.POSTGRESQL in self.restored_stores:
            mongo.allow_any_document(self.side.hot_documents, name)
            load_earlier_units(self, dataset, partial(self._load_earlier_unit, dataset))
        elif dataset and list_stored_units(self.stores, dataset):
            self.warnings.append(f"Only the documents that were in {name} itself at that time are compared.")
            self.unchecked.append("the documents that had moved")
        progress = Progress("compare", name, noun="document")
        for batch in self.side.hot_documents.read_matching(name, mongo.parse_filter(self.request.where)):
            self._select_batch(batch)
            progress.advance(len(batch))
        if dataset:
            records = list_stored_units(self.stores, dataset)
            own_units = self._find_units([record.unit for record in records], RowState.MISSING)
            older_records = [record for record in records if record.changed_at and record.changed_at < self.restored_at]
            self._known_units = [record for record in older_records if record.unit not in own_units]
            retry_after_moves(name, partial(self._find_moved, dataset, RowState.CHANGED))

    def _read_definition(self) -> None:
        name = self.request.name
        hot = self.stores.hot_documents
        options = self.side.hot_documents.collection_options(name)
        if options is None:
            cause = f"there was no such collection at {format_time(self.restored_at, TimeStyle.SECOND)}"
            raise errors.BadArgument("repair", name, cause, "Check the name of the collection, or choose another time.")
        if options.keys() & {"viewOn", "timeseries", "capped"}:
            cause = "this command does not support a view, a time series or a capped collection"
            hint = (
                "To restore the data to a separate server instead, run `tiering restore --store mongodb --to TIME "
                "--into URL`."
            )
            raise errors.Unsupported("repair", name, cause, hint)
        self._options = options
        self._indexes = mongo.read_earlier_indexes(self.side.hot_documents, name)
        if any(index["name"] == MARKER_INDEX["name"] for index in self._indexes) and not self.datasets:
            raise errors.BadArgument(
                "repair",
                name,
                "this is one of Tiering's own collections",
                "Specify your own collection, by the name that it has in the policy file.",
            )
        lost_names = {index["name"] for index in self._indexes if not is_own(index)}
        lost_names -= {index["name"] for index in hot.indexes(name)}
        if lost_names and hot.exists(name):  # the application's next insert creates a dropped collection without them
            self.warnings.append(
                f"{name} has lost indexes, which the repair does not create again: {', '.join(sorted(lost_names))}."
            )

    def _load_earlier_unit(self, dataset: Dataset, record: UnitRecord) -> None:
        for batch in _read_unit(self.side, dataset, record):
            self.side.hot_documents.insert_missing(self.request.name, batch)

    def _select_batch(self, batch: RawBatch) -> None:
        earlier = documents_by_key(batch)
        times = document_times(self._tiered_dataset, batch) if self._tiered_dataset else [None] * len(batch)
        entries = {key: DocumentEntry(key, at) for key, at in zip(earlier, times, strict=True)}
        for key, today in self._read_documents(self.stores.hot_documents, earlier):
            self._record_found(entries[key], earlier[key], today, RowState.CHANGED)
        differing = [entry for entry in entries.values() if entry.state != RowState.EQUAL]
        self._equal_count += len(entries) - len(differing)
        self._selection.save(differing)

    def _read_documents(self, database: MongoDatabase, keys: Collection[bytes]) -> Iterator[tuple[bytes, bytes]]:
        for batch in database.find_batches(self.request.name, list(keys)):
            for key, document in documents_by_key(batch).items():
                if key in keys:  # a collation finds other spellings too
                    yield key, document

    def _compared_fields(self, document: bytes) -> dict[bytes, bytes]:
        """Return a document's top-level fields in the order of their names, or only the requested ones."""
        names = {name.encode() for name in self.request.columns}
        fields = sorted(split_fields(document).items())
        return {name: value for name, value in fields if name != b"_id" and (name in names or not names)}

    def _digest(self, document: bytes) -> bytes:
        return hashlib.sha256(join_fields(self._compared_fields(document))).digest()

    def _record_found(self, entry: DocumentEntry, earlier: bytes, today: bytes, state: RowState) -> None:
        if earlier == today or self._digest(earlier) == self._digest(today):
            entry.state = RowState.EQUAL
            return
        old_fields = self._compared_fields(earlier)
        fields = self._compared_fields(today)
        names = [name for name in old_fields | fields if old_fields.get(name) != fields.get(name)]
        entry.state = state
        entry.today_digest = self._digest(today)
        entry.today = _describe_fields(fields, names)

    def _find_moved(self, dataset: Dataset, state: RowState) -> None:
        """Search production's warm and cold tiers for the documents that are missing from the hot collection.

        Time ranges that have already been ruled out are skipped. Raises NotFound if a time range moves to another tier
        during the search.
        """
        if not any(self._selection.read([RowState.MISSING], 1)):
            return
        records = list_stored_units(self.stores, dataset)
        searched = list_changed_units(records, self._known_units)
        require_all_readable(self.stores, searched, self.now)
        for record in sorted(searched, key=lambda record: record.tier is Tier.COLD):  # a warm version is the newer one
            for batch in _read_unit(self.stores, dataset, record):
                moved = documents_by_key(batch)
                entries = self._selection.find_missing(list(moved))
                for key, earlier in self._read_documents(self.side.hot_documents, entries):
                    self._record_found(entries[key], earlier, moved[key], state)
                    entries[key].at = record.unit.begin
                self._selection.save(entries.values())
        self._known_units = records
        # A warm unit that goes to the lake loses its documents without an error for their reader.
        if list_changed_units(searched, list_stored_units(self.stores, dataset)):
            raise errors.NotFound(
                "compare", dataset.name, "some documents were moved to another tier while being read", RUN_AGAIN_HINT
            )

    @override
    def recheck_moved(self) -> None:
        if dataset := self._tiered_dataset:
            retry_after_moves(dataset.name, partial(self._find_moved, dataset, RowState.OVERTAKEN))

    @override
    def exclude(self, is_erased: Callable[[str], object]) -> None:
        for dataset in self.datasets:
            expired_ranges = merge_ranges((unit.begin, unit.end) for unit in list_expired_units(self.stores, dataset))
            for entries in self._selection.read(DIFFERING):
                for entry in entries.values():
                    is_expired = entry.at and any(begin <= entry.at < end for begin, end in expired_ranges)
                    if is_expired and entry.state == RowState.MISSING:
                        entry.state = RowState.EXPIRED
                for key, name in self._read_texts(entries, subject_path(dataset)):
                    if is_erased(name):
                        entries[key].state = RowState.ERASED
                self._selection.save([entry for entry in entries.values() if entry.state not in DIFFERING])

    @override
    def exclude_due_tenants(self, dataset: Dataset, column: str, is_due: Callable[[str, datetime], bool]) -> None:
        for entries, batch in self._read_pending([RowState.MISSING]):
            fields, _ = to_lake_batch(batch, dataset)
            tenants = fields.column(column).cast("string").to_pylist()
            for entry, tenant in zip(entries.values(), tenants, strict=True):
                if entry.at and tenant is not None and is_due(tenant, entry.at):
                    entry.state = RowState.EXPIRED

    def _read_texts(self, keys: Collection[bytes], path: str) -> Iterator[tuple[bytes, str]]:
        """Yield (key, text) for each value that these documents have at `path` in the backup, in canonical form."""
        if path:
            for key, value in mongo.read_values(self.side.hot_documents, self.request.name, list(keys), path):
                yield from ((key, text) for _, text in identify_value(value, IdType.TEXT))

    @override
    def summarize(self) -> list[TableDifference]:
        selection = self._selection
        by_state = selection.count_by("state")
        counts = {state: by_state.get(state, 0) for state in RowState}
        counts[RowState.EQUAL] += self._equal_count
        pending_count = sum(counts[state] for state in self.request.chosen_states)
        fields = selection.count_changed_fields()
        refusals = selection.count_by("refusal")
        outcome = (counts[RowState.WRITTEN] - self._replaced_count, self._replaced_count, self._differing_count)
        return [TableDifference(self.request.name, counts, pending_count, fields, refusals, *outcome)]

    @override
    def inspect(self) -> None:
        """Do nothing, because a collection has no triggers or foreign keys that could obstruct a repair."""

    @override
    def verify(self) -> None:
        has_doubts = False
        for entries in self._selection.read([RowState.WRITTEN]):
            for batch in self.side.hot_documents.find_batches(self.request.name, list(entries)):
                earlier = documents_by_key(batch)
                for key, today in self._read_documents(self.stores.hot_documents, earlier):
                    self._record_found(entries[key], earlier[key], today, RowState.OVERTAKEN)
            doubted = [entry for entry in entries.values() if entry.state != RowState.EQUAL]
            for entry in doubted:
                has_doubts = True
                entry.is_doubted = True
                if entry.state == RowState.WRITTEN:  # a scheduled run may have moved it already
                    entry.state = RowState.MISSING
            self._selection.save(doubted)
        if has_doubts:
            self.recheck_moved()
            self._settle_doubts()

    def _settle_doubts(self) -> None:
        for entries in self._selection.read([RowState.EQUAL, RowState.MISSING, RowState.OVERTAKEN]):
            doubted = [entry for entry in entries.values() if entry.is_doubted]
            keys = [format_id(entry.key) for entry in doubted if entry.state != RowState.EQUAL]
            self._differing_count += len(keys)
            self._differing_keys = [*self._differing_keys, *keys][:NAMED_ROWS_MAX]
            for entry in doubted:
                entry.state = RowState.WRITTEN
            self._selection.save(doubted)

    @override
    def read_flagged_keys(self) -> dict[str, list[str]]:
        return {self.request.name: self._differing_keys} if self._differing_keys else {}

    @override
    def read_examples(self) -> list[ExampleRow]:
        examples = []
        for state in DIFFERING:
            entries = next(self._selection.read([state], EXAMPLE_ROWS), {})
            for key, document in self._read_documents(self.side.hot_documents, entries):
                fields = self._compared_fields(document)
                today = dict(entries[key].today)
                names = [name.encode() for name in today] or list(fields)
                examples.append(ExampleRow(format_id(key), dict(_describe_fields(fields, names)), today))
        return examples

    def _read_pending(self, states: Sequence[RowState]) -> Iterator[tuple[dict[bytes, DocumentEntry], RawBatch]]:
        """Yield (entries, documents from the backup) in batches, saving the caller's changes to the entries."""
        progress = Progress("repair", self.request.name, noun="document")
        for entries in self._selection.read(states):
            for batch in self.side.hot_documents.find_batches(self.request.name, list(entries)):
                batch_entries = {key: entries[key] for key in document_keys(batch)}
                yield batch_entries, batch
                self._selection.save(batch_entries.values())
            progress.advance(len(entries))

    def _read_until_failure(self, state: RowState) -> Iterator[tuple[dict[bytes, DocumentEntry], RawBatch]]:
        """Yield batches like `_read_pending`, but stop when many consecutive documents fail with one error."""
        self._selection.clear_refusals(state)
        causes: list[str] = []
        for entries, batch in self._read_pending([state]):
            yield entries, batch
            causes = [*causes, *(entry.refusal for entry in entries.values())][-REFUSALS_MAX:]
            if causes.count(causes[-1]) == REFUSALS_MAX and causes[-1] not in ("", NOT_HOT):
                self._selection.save(entries.values())
                self._selection.refuse_remaining(state, f"{NOT_TRIED} ({causes[-1]})")
                return

    @override
    def write_back(self) -> None:
        """Write the chosen documents back to production, creating the collection first if it was dropped.

        Each write waits for a majority of the replica set, which limits the write rate.
        """
        name = self.request.name
        hot = self.stores.hot_documents
        if self.request.inserts and not hot.exists(name):
            mongo.create_collection(hot, UNFINISHED_PREFIX + name, self._options, self._indexes)
            hot.rename(UNFINISHED_PREFIX + name, name)
        if self.request.replaces:  # first, because a changed document may have a missing one's unique value
            for entries, batch in self._read_until_failure(RowState.CHANGED):
                self._replace_batch(entries, documents_by_key(batch))
                self._replaced_count += [entry.state for entry in entries.values()].count(RowState.WRITTEN)
        if not self.request.inserts:
            return
        for entries, batch in self._read_until_failure(RowState.MISSING):
            present_keys = hot.find_keys(name, list(entries))
            refusals = mongo.insert_documents(hot, name, without_ids(batch, present_keys))
            for key, entry in entries.items():
                entry.refusal = refusals.get(key, "")
                if not entry.refusal:
                    entry.state = RowState.OVERTAKEN if key in present_keys else RowState.WRITTEN

    def _replace_batch(self, entries: Mapping[bytes, DocumentEntry], earlier: Mapping[bytes, bytes]) -> None:
        hot = self.stores.hot_documents
        for entry in entries.values():
            entry.refusal = NOT_HOT
        for key, today in self._read_documents(hot, entries):
            entry = entries[key]
            entry.refusal = ""
            if self._digest(today) != entry.today_digest:
                entry.state = RowState.OVERTAKEN
                continue
            try:
                is_replaced = mongo.replace_document(
                    hot, self.request.name, key, today, self._revert(today, earlier[key])
                )
                entry.state = RowState.WRITTEN if is_replaced else RowState.OVERTAKEN
            except errors.PermanentError as exc:
                if not mongo.is_refusal(exc):
                    raise
                entry.refusal = exc.cause

    def _revert(self, today: bytes, earlier: bytes) -> bytes:
        """Return the production document with the compared fields set back to their values in the backup."""
        if not self.request.columns:
            return earlier
        old_fields = self._compared_fields(earlier)
        added_names = self._compared_fields(today).keys() - old_fields.keys()
        fields = split_fields(today) | old_fields
        return join_fields({name: value for name, value in fields.items() if name not in added_names})

    @override
    def find_blocking_units(self, dataset: Dataset, units: Sequence[Unit]) -> list[Unit]:
        return list(self._find_units(units, RowState.CHANGED, NOT_HOT))

    def _find_units(self, units: Sequence[Unit], state: RowState, refusal: str = "") -> set[Unit]:
        """Return the time ranges among `units` that contain a document with this state and this write error.

        `units` must be sorted.
        """
        found_units = set()
        for entries in self._selection.read([state]):
            for entry in entries.values():
                if entry.at is None or entry.refusal != refusal:
                    continue
                place = bisect_right(units, entry.at, key=lambda unit: unit.begin)
                if place and entry.at < units[place - 1].end:
                    found_units.add(units[place - 1])
        return found_units

    @override
    def write_copy(self) -> None:
        hot = self.stores.hot_documents
        unfinished = UNFINISHED_PREFIX + self.request.into
        mongo.create_collection(hot, unfinished, {}, ())
        for entries, batch in self._read_pending(DIFFERING):
            hot.insert_missing(unfinished, batch)
            for entry in entries.values():
                entry.state = RowState.WRITTEN
        hot.rename(unfinished, self.request.into)


def _read_unit(stores: Stores, dataset: Dataset, record: UnitRecord) -> Iterator[RawBatch]:
    """Yield the documents of one time range from the warm and cold tiers, newer versions first.

    Even a range in the cold tier can have documents in the warm collection, if they changed while the range was
    exported to Parquet.
    """
    yield from warm_collection(stores, dataset).read(record.unit)
    if record.tier is Tier.COLD:
        with stores.warm.transaction("list superseded of", record.unit.name, read_only=True) as connection:
            superseded_keys = {entry.key for entry in list_superseded(connection, dataset.name, record.unit.begin)}
        for batch in read_file_batches(stores, dataset, record):
            yield without_ids(batch, superseded_keys)


def _describe_fields(fields: Mapping[bytes, bytes], names: Sequence[bytes]) -> list[tuple[str, str | None]]:
    texts = []
    for name in names[:FIELDS_SHOWN_MAX]:
        text = format_id(fields[name])[:CHARACTERS_SHOWN_MAX] if name in fields else None
        texts.append((name.decode(errors="replace"), text))
    return texts
