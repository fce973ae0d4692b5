"""Stop a move if a hot MongoDB document would overwrite data of its previously moved version (see conflicts.py)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from tiering import errors
from tiering.lifecycle.documents.conflicts import ConflictFinder, VersionPair, digest_of
from tiering.lifecycle.documents.locations import hot_collection, movable_documents
from tiering.lifecycle.move_context import MoveContext
from tiering.model import Dataset
from tiering.model.conflicts import conflict_cause, conflict_hint
from tiering.stores.bson.batches import RawBatch, document_keys
from tiering.stores.bson.keys import has_text
from tiering.stores.key_set import KeySet
from tiering.stores.ledger.conflicts import put_conflict_count
from tiering.stores.mongo.versions import read_collation
from tiering.stores.opening import Stores


class ReplacementGuard:
    """Stops a move if a hot document would overwrite data of the previously moved document with the same `_id`.

    All hot documents of the time range are checked before anything is written. Documents that change after that are
    checked again as they are copied.

    Raises:
        DocumentConflict: There is a conflict. The time range is quarantined, and both versions are kept.
    """

    def __init__(self, context: MoveContext) -> None:
        _require_comparable(context)
        self._context = context
        self._finder = ConflictFinder(context.stores, context.dataset, required=context.unit)
        hot = movable_documents(context.stores, context.dataset)
        # The finder has no records if no unit has moved, or if the policy allows every replacement.
        self._may_conflict = bool(self._finder.records)
        scratch = context.stores.scratch_dir
        self._searched_keys = hot.read_ids(context.unit) if self._may_conflict else KeySet(scratch)
        self._moved_keys = KeySet(scratch)
        self._checked_digests = KeySet(scratch)
        self._check_pairs(self._pair_with_hot(self._searched_keys))

    def check_batches(self, batches: Iterable[RawBatch]) -> Iterator[RawBatch]:
        """Pass through batches of documents, and raise DocumentConflict if one would overwrite data of its moved
        version.
        """
        for batch in batches:
            if self._may_conflict:
                # A lookup can read lake files. It is skipped for the keys that have no moved version, and for the
                # documents that are unchanged since their check.
                keys = document_keys(batch)
                unmoved_keys = (self._searched_keys & keys) - (self._moved_keys & keys)
                rows = ((row, key) for row, key in enumerate(keys) if key not in unmoved_keys)
                documents = ((key, batch.document(row)) for row, key in rows)
                changed = {key: hot for key, hot in documents if digest_of(hot) not in self._checked_digests}
                for versions in self._finder.find_moved(changed):
                    self._check_pairs(VersionPair(key, changed[key], *moved) for key, moved in versions.items())
            yield batch

    def _pair_with_hot(self, keys: KeySet) -> Iterator[VersionPair]:
        for versions in self._finder.find_moved(keys):
            self._moved_keys.update(versions)
            yield from self._finder.pair_with_hot(versions)

    def _check_pairs(self, pairs: Iterable[VersionPair]) -> None:
        context = self._context
        count = 0
        for pair in pairs:
            if self._finder.is_open(pair):
                count += 1
            self._checked_digests.update([digest_of(pair.hot)])
        if count:
            raise record_conflicts(context.stores, context.dataset, "move", context.unit.name, count)


def record_conflicts(
    stores: Stores, dataset: Dataset, operation: str, subject: str, count: int
) -> errors.DocumentConflict:
    """Save the number of hot documents that conflict with moved versions, and return an error for the caller to
    raise.
    """
    with stores.warm.transaction("count conflicts of", dataset.name) as connection:
        put_conflict_count(connection, dataset.name, count, is_partial=True)
    return errors.DocumentConflict(operation, subject, conflict_cause(count), conflict_hint(dataset.name))


def _require_comparable(context: MoveContext) -> None:
    """Refuse to move a collection whose collation may treat different `_id`s or person IDs as equal.

    In Parquet files, these strings are compared byte by byte.
    """
    dataset = context.dataset
    hot = hot_collection(context.stores, context.dataset)
    collation = {} if context.record.forced_because else read_collation(hot.documents, hot.collection)
    # These options ignore case, leading zeros, and spaces and punctuation, respectively.
    if collation.get("strength", 3) < 3 or collation.get("numericOrdering") or collation.get("alternate") == "shifted":
        fields = ["_id"] if any(map(has_text, hot.read_ids(context.unit))) else []
        if dataset.subject:
            fields.append(dataset.subject)
        if fields:
            cause = (
                f"the default collation of {hot.collection} treats some different strings as equal (such as 'a' "
                f"and 'A'), but the other tiers compare {' and '.join(fields)} byte by byte"
            )
            hint = (
                "If you are sure that each value is always spelled the same way, allow the move with `tiering "
                f"release {context.unit.name} --force --reason TEXT`."
            )
            raise errors.DocumentConflict("move", context.unit.name, cause, hint)
