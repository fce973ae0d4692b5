"""Delete from a collection. A cold unit gets a new file; warm and hot documents are removed while they are unchanged.

The versions of an `_id` go from the oldest to the newest: cold, warm, hot. Only the newest is kept in the trash.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence, Set
from dataclasses import replace
from datetime import datetime
from itertools import islice

import pyarrow as pa
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.deletion import plan
from tiering.deletion.effects import DeletionEffects
from tiering.deletion.request import DeleteRequest, DeleteSelection
from tiering.lifecycle.documents import collections, locations, trash, warm_to_cold
from tiering.lifecycle.documents.collections import unseen
from tiering.lifecycle.documents.locations import DatasetCollection
from tiering.lifecycle.lake import lake_file, readable
from tiering.lifecycle.move_context import MoveContext, require_equal, require_no_hold
from tiering.lifecycle.read_copies import forget_read_copy
from tiering.lifecycle.schema.columns import ColumnLayout
from tiering.model import Column, Dataset, State, Tier, Unit
from tiering.model.document_time import TimeField
from tiering.policy.spans import unit_of
from tiering.query.engine import literal, opened
from tiering.query.stores import duck
from tiering.stores.bson.batches import RawBatch, digests, ids
from tiering.stores.bson.text import id_element, id_text
from tiering.stores.bson.typed import typed
from tiering.stores.ledger import takeover
from tiering.stores.ledger.records import MoveRecord, TrashRecord, UnitRecord
from tiering.stores.ledger.superseded import clear_superseded, list_superseded, put_superseded
from tiering.stores.ledger.units import units
from tiering.stores.opening import Stores

IDS_AT_ONCE = 1000


def _trash(work: MoveContext) -> DatasetCollection:
    """Return the collection that keeps the deleted documents of all the delete's units."""
    return replace(
        collections.hot_of(work), collection=f"trash_{work.dataset.name}_{work.record.details.delete_number}_deleted"
    )


class DocumentDeletion(DeletionEffects):
    """Deletes from a collection's units."""

    def describe_direct_delete(self, dataset: Dataset) -> str:
        """Point to the driver."""
        return "its collection with the driver"

    def key_columns(self, stores: Stores, dataset: Dataset) -> list[Column]:
        """Return none."""
        return []

    def hot_bounds(self, stores: Stores, dataset: Dataset) -> dict[datetime, datetime]:
        """Return none: a collection has no partitions."""
        return {}

    def prepare(self, stores: Stores, dataset: Dataset, read_layout: Callable[[Dataset], ColumnLayout]) -> None:
        """Do nothing: the policy declares a collection's columns."""

    def trash_of(self, work: MoveContext) -> tuple[str, str]:
        """Return the store and the location of the unit's deleted documents."""
        return "documents", trash.trash_location(_trash(work), "hot", None if plan.is_undated(work.unit) else work.unit)

    def versions(self, request: DeleteRequest, unit: Unit, keys: Set[bytes]) -> set[bytes]:
        """Hash the unit's hot and warm documents that have these `_id`s."""
        sides = (side(request.stores, request.dataset) for side in (locations.hot, locations.warm))
        batches = (_within(request.dataset, unit, batch) for place in sides for batch in _find(place, keys))
        return {bytes(row) for batch in batches for row in digests(batch)}

    def hide_elsewhere(self, stores: Stores, dataset: Dataset, targets: Sequence[DeleteSelection]) -> None:
        """Record as superseded the older versions in other units' files, left behind when a document's time changed.

        Only the hot or warm document hides them, so they would reappear. The next merge of those units removes them.
        """
        homes = {key: target.unit.begin for target in targets if target.versions for key in target.keys}
        records = stores.ledger.units(dataset.name, fingerprints=False) if homes else []
        cold = [record for record in records if record.tier is Tier.COLD and not readable.is_out_of_lake(record)]
        for unit, found in find_in_files(stores, cold, homes).items():
            others = [key for key in found if homes[key] != unit.begin]
            sides = (locations.hot(stores, dataset), locations.warm(stores, dataset))
            newer = [key for place in sides for batch in _find(place, others) for key in ids(batch)]
            with stores.warm.transaction("supersede", unit.name) as connection:
                put_superseded(connection, unit, newer)

    def has_unretired_source(self, request: DeleteRequest, connection: Connection, unit: Unit) -> bool:
        """Return whether a committed move has yet to remove the documents that it copied."""
        return takeover.has_unsettled(connection, unit)

    def rewrite(self, work: MoveContext, target: DeleteSelection, old: UnitRecord) -> tuple[MoveRecord, int] | None:
        """Remove the documents from a warm unit, or write and verify a cold unit's file without them.

        Returns:
            The VERIFIED move, and how many of the documents no newer version hides. None if the unit has none of them.
        """
        if old.tier is Tier.COLD:
            return _rewrite_file(work, target, old)
        warm = collections.warm_of(work)
        if not any(len(_within(work.dataset, work.unit, batch)) for batch in _find(warm, target.keys)):
            return None
        work = work.at(work.advance_and_commit(State.COPIED, target=warm.collection))
        with collections.fenced(work), work.stores.warm.transaction("delete from", str(work.unit)) as connection:
            require_no_hold(work, connection, "delete from")  # they go now, not at the commit
            count = _remove_warm(work, connection, target)
        return work.verified(row_count=warm.count(work.unit)), count

    def commit(self, work: MoveContext, connection: Connection, old: UnitRecord) -> MoveRecord:
        """Record the unit's next generation. A unit that has no documents left leaves the ledger."""
        if old.tier is Tier.COLD:
            forget_read_copy(work.stores, connection, work.dataset, work.unit.begin)
            if work.record.row_count:
                return lake_file.publish(work, connection, replaces=old)
            lake_file.withdraw(work, connection, old)
            clear_superseded(connection, work.unit)
        warm = collections.warm_of(work)
        count = warm.count(work.unit)  # of a cold unit, those that changed during its export
        if count:
            size = warm.documents.size_bytes(warm.collection, count)
            work.stores.ledger.put_unit(
                connection, UnitRecord(work.unit, Tier.WARM, warm.collection, False, count, size)
            )
        else:
            takeover.forget_unit(connection, work.unit)
        return work.advance(connection, State.COMMITTED, target=warm.collection, row_count=count)

    def forget_emptied(self, stores: Stores, dataset: Dataset, unit: Unit) -> None:
        """Do nothing: MongoDB keeps no record of units."""

    def delete_hot(self, work: MoveContext, connection: Connection, target: DeleteSelection) -> int:
        """Move the documents that have not changed to the trash, those left in the warm collection first."""
        count, hot = _remove_warm(work, connection, target), collections.hot_of(work)
        if target.home:
            _recount(work, connection, target.unit)
        for batch in _find(hot, target.keys):
            if _keep(work, seen := _unchanged(batch, target)):
                count += hot.documents.remove_unchanged(hot.collection, seen)
        return count

    def retire_if_empty(self, work: MoveContext, connection: Connection) -> bool:
        """Return whether an open move to the warm tier has no documents left. If so, its copy becomes trash."""
        warm = collections.warm_of(work)
        if collections.hot_of(work).count(work.unit):
            return False
        if warm.count(work.unit):
            work.trash(connection, "documents", trash.trash_location(warm, "warm", work.unit))
        return True

    def give_back(self, work: MoveContext, connection: Connection, item: TrashRecord, home: UnitRecord | None) -> int:
        """Insert the deleted documents whose `_id` is in no tier into the hot collection; return how many."""
        place, hot = trash.open_trash(work.stores, work.dataset, item), collections.hot_of(work)
        if place is None:  # the delete was killed before it removed any
            return 0
        then = work.record.details.time_format, work.record.details.time_zone
        place = replace(
            place, time_field=TimeField(work.dataset.time_column, *then)
        )  # the policy may have changed since
        stored: set[bytes] = set()
        if home and home.tier is Tier.COLD:
            stored = {key for batch in collections.file_batches(work.stores, work.dataset, home) for key in ids(batch)}
            stored -= {entry.key for entry in list_superseded(connection, work.dataset.name, work.unit.begin)}
        count = 0
        for batch in place.read_undated() if plan.is_undated(work.unit) else place.read(work.unit):
            if len(absent := unseen(unseen(batch, stored), _ids_in(collections.warm_of(work), batch))):
                count += hot.documents.insert_missing(hot.collection, absent)
        return count


def _find(place: DatasetCollection, keys: Iterable[bytes]) -> Iterator[RawBatch]:
    waiting = iter(keys)
    while some := list(islice(waiting, IDS_AT_ONCE)):
        if len(batch := place.documents.find(place.collection, some)):
            yield batch


def _ids_in(place: DatasetCollection, batch: RawBatch) -> set[bytes]:
    return {*ids(place.documents.find(place.collection, ids(batch)))}


def _only(batch: RawBatch, keys: Set[bytes]) -> RawBatch:
    return unseen(batch, {*ids(batch)} - keys)


def _within(dataset: Dataset, unit: Unit, batch: RawBatch) -> RawBatch:
    times = typed(batch, dataset)[0].column(dataset.time_column).to_pylist()
    return _only(batch, {key for key, at in zip(ids(batch), times, strict=True) if plan.is_within(unit, at)})


def _unchanged(batch: RawBatch, target: DeleteSelection) -> RawBatch:
    return _only(
        batch, {key for key, row in zip(ids(batch), digests(batch), strict=True) if bytes(row) in target.versions}
    )


def _rewrite_file(work: MoveContext, target: DeleteSelection, old: UnitRecord) -> tuple[MoveRecord, int] | None:
    stores, dataset = work.stores, work.dataset
    readable.require_readable(stores, old, work.now)
    with stores.warm.transaction("list superseded of", str(work.unit), read_only=True) as connection:
        moved = {entry.key for entry in list_superseded(connection, dataset.name, work.unit.begin)}
    gone, count = collections.DocumentTally(), 0
    for whole in collections.file_batches(stores, dataset, old):
        if len(batch := _only(whole, target.keys)):
            gone.note(batch)
            newer = _ids_in(collections.hot_of(work), batch) | _ids_in(collections.warm_of(work), batch)
            count += _keep(work, unseen(batch, moved | newer))
    if not gone.size_bytes:
        return None
    if gone.fingerprint.row_count == old.row_count:
        return work.at(work.advance_and_commit(State.COPIED)).verified(row_count=0), count
    others = (unseen(batch, target.keys) for batch in collections.file_batches(stores, dataset, old))
    work = work.at(warm_to_cold.write_file(work, others))
    if old.fingerprint:
        together = collections.sum_of([collections.copied_fingerprint(work), gone.fingerprint])
        require_equal(f"{work.unit} (remaining and deleted documents)", old.fingerprint, together)
    return warm_to_cold.DocumentWarmToCold().verify(work), count


def _keep(work: MoveContext, batch: RawBatch) -> int:
    if len(batch):
        place = _trash(work)
        place.documents.put(place.collection, batch)
    return len(batch)


def _remove_warm(work: MoveContext, connection: Connection, target: DeleteSelection) -> int:
    """Remove the unchanged warm documents and those that a hot one hides; return how many of the former.

    A hidden one may be in another unit, if the hot version has another time. That unit is counted again.
    """
    hot, warm, count = collections.hot_of(work), collections.warm_of(work), 0
    for batch in _find(warm, target.keys):
        newer, own = hot.documents.find(hot.collection, ids(batch)), _within(work.dataset, work.unit, batch)
        strays = unseen(_only(batch, {*ids(_unchanged(newer, target))}), {*ids(own)})
        times = typed(strays, work.dataset)[0].column(work.dataset.time_column).to_pylist() if len(strays) else []
        others = {Unit(work.dataset.name, *unit_of(at, work.dataset.unit)) for at in times if at}
        for unit in others:
            require_no_hold(work.at(replace(work.record, unit=unit)), connection, "delete from")
        for older in (_only(own, {*ids(newer)}), strays):
            if len(older):
                warm.documents.remove_unchanged(warm.collection, older)
                if len(_unchanged_in(warm, older)):
                    cause = "another transaction has locked the older versions of its documents"
                    raise errors.CommitConflict("delete from", work.unit.name, cause, "Run it again.")
        for unit in others:
            _recount(work, connection, unit)
        if _keep(work, seen := _unchanged(unseen(own, {*ids(newer)}), target)):
            count += warm.documents.remove_unchanged(warm.collection, seen)
    return count


def _unchanged_in(place: DatasetCollection, batch: RawBatch) -> RawBatch:
    """Return the documents of a batch that the collection has with the same bytes."""
    present = place.documents.find(place.collection, ids(batch))
    return unseen(present, {*ids(collections.differing(present, batch))})


def _recount(work: MoveContext, connection: Connection, unit: Unit) -> None:
    for record in units(connection, unit.dataset, unit.begin, fingerprints=False):
        if record.tier is Tier.WARM:
            takeover.recount_unit(connection, record.unit, collections.warm_of(work).count(record.unit))


def find_in_files(stores: Stores, cold: Sequence[UnitRecord], keys: Collection[bytes]) -> dict[Unit, list[bytes]]:
    """Return those of the `_id`s that the file of each cold unit has. Only that column is read."""
    if not cold or not keys:
        return {}
    by_location, ids_by_unit = {record.location: record.unit for record in cold}, dict[Unit, list[bytes]]()
    with opened(stores, "512MB", 2) as engine, duck.mapped("search", cold[0].unit.dataset):
        duck.connect_to_files(engine, stores.objects, by_location)
        engine.register("wanted", pa.table({"_id": list(map(id_text, keys))}))
        files = (
            f"read_parquet([{', '.join(map(literal, by_location))}], filename = 'delete file', union_by_name = true)"
        )
        for location, text in engine.execute(
            f'SELECT "delete file", _id FROM {files} JOIN wanted USING (_id)'
        ).fetchall():
            ids_by_unit.setdefault(by_location[location], []).append(id_element(text))
    return ids_by_unit
