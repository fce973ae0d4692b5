"""Find the reopened documents of a collection, and remove their moved versions from the warm and cold tiers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Set
from dataclasses import replace
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.correction import CorrectionRequest, UnitSelection
from tiering.lifecycle.documents import collections, locations
from tiering.lifecycle.documents.conflicts import KEYS_PER_PASS, ConflictFinder, document_times
from tiering.lifecycle.documents.corrected import commit_corrected_documents
from tiering.lifecycle.documents.rewrite import read_kept_documents
from tiering.lifecycle.documents.warm_to_cold import DocumentWarmToCold, write_document_file
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.reopen.removal import RemovalEffects, Reopening
from tiering.model import State, Tier, Unit
from tiering.model.batching import batched
from tiering.stores.bson.batches import document_keys, sum_id_hashes
from tiering.stores.ledger.records import MoveRecord, UnitRecord


class DocumentReopening(Reopening):
    """Removes the moved versions of a collection's reopened documents."""

    def hash_waiting_keys(self, unit: Unit) -> str:
        """Return a text that changes if a document of this time range starts or stops waiting."""
        keys = locations.waiting_documents(self.stores, self.dataset).read_ids(unit)
        return f"{len(keys)}/{sum_id_hashes(keys)}"

    def search_and_remove(self, unit: Unit) -> bool:
        """Remove the moved versions of a time range's waiting documents. Return True if there were none.

        A moved version may be in another time range, if the document's time has changed. It stays while the two
        versions are in conflict.
        """
        has_none = True
        for keys in batched(locations.waiting_documents(self.stores, self.dataset).read_ids(unit), KEYS_PER_PASS):
            # With `late: replace`, a finder would not search at all.
            finder = ConflictFinder(self.stores, replace(self.dataset, late="accept"), required=unit)
            records = {record.unit: record for record in finder.records}
            busy_units = self._list_busy_units()
            conflicts = ConflictFinder(self.stores, self.dataset)
            keys_by_unit = defaultdict[Unit, set[bytes]](set)
            for pair in finder.find_pairs(keys):
                has_none = False
                if pair.unit and pair.unit.begin not in busy_units and not conflicts.is_open(pair):
                    keys_by_unit[pair.unit].add(pair.key)
            for moved_unit, moved_keys in keys_by_unit.items():
                self.remove_versions(records[moved_unit], moved_keys)
        return has_none

    def remove_versions(self, record: UnitRecord, keys: Set[bytes]) -> None:
        """Remove documents from a moved time range, given that the hot tier has had their successors since `record`."""
        with self.changing(record.unit):
            self.require_at_rest(self.dataset, record.unit)
            self.remove(self.dataset, record, keys, _DocumentRemoval())

    def _list_busy_units(self) -> set[datetime]:
        """Return the starts of the time ranges whose last move has yet to remove its documents from their source.

        A hot document may then be the source of its moved version, and not a newer version.
        """
        moves = self.stores.ledger.moves(self.dataset.name, [State.COMMITTED])
        return {move.unit.begin for move in moves if move.documents.has_unretired_source}


class _DocumentRemoval(RemovalEffects):
    def record_start(
        self, context: MoveContext, connection: Connection, request: CorrectionRequest, target: UnitSelection
    ) -> MoveRecord:
        # Warm documents are removed before the commit, so the sweep must know their collection from the start.
        trash = collections.trash_collection(context)
        trash.documents.mark_as_own(trash.collection)
        collections.trash_superseded(context, connection)
        return super().record_start(context, connection, request, target)

    def rewrite_unit(self, context: MoveContext, target: UnitSelection, old_copy: UnitRecord) -> tuple[MoveRecord, int]:
        # A cold range can have warm documents too, which changed during its export.
        warm = collections.warm_collection_of(context)
        unit = context.unit
        for batch in warm.documents.find_batches(warm.collection, list(target.keys)):
            id_times = zip(document_keys(batch), document_times(context.dataset, batch), strict=True)
            keys = {key for key, at in id_times if at and unit.begin <= at < unit.end}
            with collections.hold_lease(context):
                collections.move_to_trash(context, warm, collections.with_ids(batch, keys))
        if old_copy.tier is Tier.COLD:
            return _rewrite_file(context, target, old_copy), len(target.keys)
        context = context.with_record(context.advance_and_commit(State.COPIED, target=warm.collection))
        return context.mark_verified(row_count=warm.count(unit)), len(target.keys)

    def commit(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> MoveRecord:
        return commit_corrected_documents(context, connection, old_copy)


def _rewrite_file(context: MoveContext, target: UnitSelection, old_copy: UnitRecord) -> MoveRecord:
    trash = collections.trash_collection(context)
    removed_count = 0
    for batch in collections.read_file_batches(context.stores, context.dataset, old_copy):
        if len(removed := collections.with_ids(batch, target.keys)):
            removed_count += len(removed)
            with collections.hold_lease(context):
                trash.documents.insert_missing(trash.collection, removed)
    if removed_count == old_copy.row_count:
        return context.with_record(context.advance_and_commit(State.COPIED)).mark_verified(row_count=0)
    context = context.with_record(write_document_file(context, read_kept_documents(context, old_copy, target.keys)))
    return DocumentWarmToCold().verify(context)
