"""MERGE for documents: apply those inserted or changed after their unit left the hot tier. The newer version wins."""

from __future__ import annotations

from collections.abc import Iterator

from tiering import errors
from tiering.lifecycle.checkpoints import CheckpointReport
from tiering.lifecycle.documents import collections, locations, rehydrate, warm_to_cold
from tiering.lifecycle.documents.hot_to_warm import DocumentHotToWarm
from tiering.lifecycle.documents.trash import record_source
from tiering.lifecycle.documents.validate import DocumentValidator
from tiering.lifecycle.effects import CheckedTransitionEffects
from tiering.lifecycle.lake import lake_file, readable
from tiering.lifecycle.move_context import MoveContext
from tiering.model import State, Tier
from tiering.stores.bson.batches import RawBatch, hash_batches, ids
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord, UnitRecord, fingerprint_to_json, superseding
from tiering.stores.ledger.superseded import clear_superseded, list_superseded


class DocumentMerge(CheckedTransitionEffects):
    """Builds a unit's next generation from its copy and its late documents."""

    def seal(self, work: MoveContext) -> MoveRecord:
        """Record the source: the late documents are in the hot collection."""
        return DocumentHotToWarm().seal(work)

    def check(self, work: MoveContext) -> CheckpointReport:
        """Validate the late documents in a pass of their own, because a merge overwrites documents that readers use."""
        validator, sources = DocumentValidator(work), [collections.hot_of(work)]
        unit = work.stores.ledger.unit(work.dataset.name, work.unit.begin)
        if unit is not None and unit.tier is Tier.COLD:
            sources.append(collections.warm_of(work))
        for place in sources:
            for _ in validator.passing(place.read(work.unit)):
                pass
        return validator.report

    def copy(self, work: MoveContext) -> MoveRecord:
        """Write the late documents over those of a warm or expired unit, or write the next file of a cold unit."""
        old = work.home()
        if old.tier is Tier.COLD:
            readable.require_readable(work.stores, old, work.now)
            return warm_to_cold.write_file(work, _merged(work, old))
        source, target = collections.hot_of(work), collections.warm_of(work)
        work = work.at(work.advance_and_commit(State.SEALED, target=target.collection))
        for batch in source.read(work.unit):
            _verify_batch(work, target, collections.put(work, target, batch))
        return work.advance_and_commit(State.COPIED)

    def verify(self, work: MoveContext) -> MoveRecord:
        """Read the whole merged unit back."""
        if work.home().tier is Tier.COLD:
            return warm_to_cold.DocumentWarmToCold().verify(work)
        tally = collections.DocumentTally()
        for _ in tally.passing(collections.warm_of(work).read(work.unit)):
            pass
        return work.verified(
            row_count=tally.fingerprint.row_count,
            bytes_after=tally.size_bytes,
            details=MoveDetails(copied_fingerprint=fingerprint_to_json(tally.fingerprint)),
        )

    def commit(self, work: MoveContext) -> MoveRecord:
        """Make the merged unit authoritative."""
        old, record = work.home(), work.record
        hot, warm = collections.hot_of(work), collections.warm_of(work)
        sides = {"hot": hot, "warm": warm} if old.tier is Tier.COLD else {"hot": hot}
        sizes = {side: one.documents.size_bytes(one.collection, one.count(work.unit)) for side, one in sides.items()}
        with work.commit() as connection:
            has_replaced = collections.trash_superseded(work, connection)
            sources: dict[str, str] = {}
            for side in filter(sizes.get, sizes):
                sources |= record_source(work, connection, side, sizes[side])
            if old.tier is Tier.COLD:
                rehydrate.DocumentReadCopies().forget(work.stores, connection, work.dataset, work.unit.begin)
                clear_superseded(connection, work.unit)
                record = lake_file.publish(work, connection, replaces=old)
            else:
                unit = UnitRecord(work.unit, Tier.WARM, warm.collection, False, record.row_count, record.bytes_after)
                work.stores.ledger.put_unit(connection, unit)
                record = work.advance(connection, State.COMMITTED)
            work.audit(connection, "merge", rows=record.row_count, tier=str(old.tier))
            details = MoveDetails(
                has_unretired_source=True, has_replaced_documents=has_replaced, trash_collections=sources
            )
            return work.at(record).advance(connection, State.COMMITTED, details=details | superseding(old))


def _merged(work: MoveContext, old: UnitRecord) -> Iterator[RawBatch]:
    """Yield each document of a cold unit once, preferring the hot version, then the warm one, then the old file's.

    Documents of the old file that have moved to another unit are omitted. A document that is both hot and warm is
    removed from the warm collection here, or it would reappear when the hot version is retired.
    """
    seen: set[bytes] = set()
    hot, warm = collections.hot_of(work), collections.warm_of(work)
    for batch in hot.read(work.unit):
        yield collections.unseen(batch, seen)
        seen.update(ids(batch))
        with collections.fenced(work):  # in any unit, because its time may have changed
            collections.displace(work, warm, warm.documents.find(warm.collection, ids(batch)))
    for batch in warm.read(work.unit):
        yield collections.unseen(batch, seen)
        seen.update(ids(batch))
    with work.stores.warm.transaction("list superseded of", str(work.unit), read_only=True) as connection:
        seen |= {entry.key for entry in list_superseded(connection, work.dataset.name, work.unit.begin)}
    for batch in collections.file_batches(work.stores, work.dataset, old):
        yield collections.unseen(batch, seen)


def _verify_batch(work: MoveContext, target: locations.DatasetCollection, batch: RawBatch) -> None:
    """Read back a batch that was just written. The source may change, so it cannot be compared later."""
    back = target.documents.find(target.collection, ids(batch))
    if hash_batches([back]) != hash_batches([batch]):
        raise errors.FingerprintMismatch(
            "merge", str(work.unit), "the warm collection did not store the documents unchanged", "Run it again."
        )
