"""Find and resolve conflicts between hot MongoDB documents and moved documents that have the same `_id`.

Resolving a conflict records that the hot document replaces the moved version, which replaced_versions.py then removes.
See documents/conflicts.py.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import cache
from itertools import islice

from tiering import errors
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.documents.conflicts import ConflictFinder, VersionPair, document_times
from tiering.lifecycle.documents.locations import hot_collection
from tiering.lifecycle.held_ranges import read_holds
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.operations.declarations import Operation
from tiering.lifecycle.operations.entry import begin_operation
from tiering.lifecycle.plan.marks import LAKE
from tiering.lifecycle.planning.expiry_time import read_expiry_reference
from tiering.lifecycle.replaced_versions import remove_replaced, remove_resolved
from tiering.model import Dataset, State, Unit
from tiering.model.conflicts import CONFLICTS_COMMAND, conflict_warning
from tiering.policy.spans import add_span
from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.edit import DOCUMENT
from tiering.stores.bson.text import format_id, parse_key, relaxed_text
from tiering.stores.bson.versions import combine_versions, has_path, missing_paths
from tiering.stores.ledger import conflicts as ledger
from tiering.stores.ledger.move_details import Remedy
from tiering.stores.ledger.units import append_audit
from tiering.stores.mongo.versions import replace_unchanged
from tiering.stores.mongo.write_records import forget_replacements, replacement_id
from tiering.stores.opening import Stores

CHECK_INTERVAL = timedelta(hours=20)
"""How often scheduled runs look for `_id` conflicts in a collection that had none. Each check reads all hot `_id`s."""

OPERATION = Operation.RESOLVE.verb


@dataclass(frozen=True, slots=True)
class Combination:
    """Options for merging the fields of a hot document and its moved version, as passed to `combine_versions`."""

    added: Collection[str] = ()
    kept: Collection[str] = ()

    def apply(self, pair: VersionPair) -> bytes:
        """Merge the hot and moved versions of a document into one. Raise BadArgument if values that should be summed
        cannot be.
        """
        try:
            return combine_versions(pair.hot, pair.moved, self.added, self.kept)
        except ValueError as exc:
            hint = "Resolve the conflict of this document separately: select it with --id."
            raise errors.BadArgument("combine", f"the document {format_id(pair.key)}", str(exc), hint) from None


@dataclass(frozen=True, slots=True)
class ConflictDescription:
    """A conflict between the hot and moved versions of a document: both as Extended JSON, and the fields the hot one
    lacks.
    """

    id: str
    unit: str | None
    missing: list[str]
    hot: object
    moved: object


def list_conflicts(stores: Stores, dataset: Dataset, id_texts: Collection[str] = ()) -> Iterator[VersionPair]:
    """Yield the unresolved conflicts between hot documents and their moved versions, optionally only for some
    `_id`s.
    """
    if dataset.hot != "mongodb" or not dataset.is_tiered:
        hint = "For tables, see docs/runbooks/late-rows.md."
        raise errors.BadArgument(
            "list conflicts of",
            dataset.name,
            "conflicts occur only in MongoDB collections that Tiering moves, and this dataset is not a tiered "
            "collection",
            hint,
        )
    require_definition(stores, dataset, is_untier=True)
    finder = ConflictFinder(stores, dataset)
    pairs = finder.find_pairs(set(map(_parse_key, id_texts))) if id_texts else finder.find_all_pairs()
    return filter(finder.is_open, pairs)


def describe_conflicts(
    stores: Stores, dataset: Dataset, id_texts: Collection[str], limit: int
) -> tuple[list[ConflictDescription], int]:
    """Describe the first `limit` open conflicts, and return the descriptions with the total number of conflicts."""
    pairs = list_conflicts(stores, dataset, id_texts)
    descriptions = []
    for pair in islice(pairs, limit):
        unit = pair.unit.name if pair.unit else None
        missing = list(missing_paths(pair.hot, pair.moved))
        hot = json.loads(relaxed_text(bytes([DOCUMENT]) + pair.hot))
        moved = json.loads(relaxed_text(bytes([DOCUMENT]) + pair.moved))
        descriptions.append(ConflictDescription(format_id(pair.key), unit, missing, hot, moved))
    return descriptions, len(descriptions) + sum(1 for _ in pairs)


def resolve_conflicts(
    stores: Stores, dataset: Dataset, id_texts: Collection[str], combination: Combination | None, actor: str
) -> int:
    """Resolve conflicts between hot and moved documents in favor of the hot ones. This is safe to interrupt and repeat.

    With a `combination`, each hot document is first combined with its moved version.

    Returns:
        How many were resolved. A document that is written meanwhile stays in conflict.

    Raises:
        BadArgument: the request does not fit the conflicts. Nothing was changed.
    """
    keys = _validate_request(stores, dataset, id_texts, combination)
    with begin_operation(stores, Operation.RESOLVE, actor, [dataset]):
        finder = ConflictFinder(stores, dataset)
        resolved_count = 0
        for pair in finder.find_pairs(keys):
            if finder.is_open(pair) and _resolve_pair(stores, dataset, pair, combination, actor):
                resolved_count += 1
    remove_resolved(stores, dataset, actor)
    return resolved_count


def check_if_due(stores: Stores, dataset: Dataset, now: datetime, actor: str, *, is_forced: bool) -> str:
    """Look for conflicts once a day, or now if `is_forced` is set or some are left. Return a warning, or "".

    A check that fails stops no move, because each move checks its own documents.
    """
    try:
        with stores.warm.transaction("count conflicts of", dataset.name, read_only=True) as connection:
            # A resolution remains until its moved version is gone, which may have been waiting for a hold to end.
            is_needed = is_forced or bool(ledger.list_resolutions(connection, dataset.name))
            if not is_needed and ledger.has_clean_check(connection, dataset.name, CHECK_INTERVAL):
                return ""
        count = check_collection(stores, dataset, actor, lambda pair: _delays_expiry(stores, dataset, pair, now))
    except errors.TieringError as exc:
        return f"{dataset.name} was not checked for conflicts: {exc}"
    return conflict_warning(dataset.name, count) if count else ""


def check_collection(
    stores: Stores, dataset: Dataset, actor: str, must_combine: Callable[[VersionPair], bool] = lambda pair: False
) -> int:
    """Count and save the unresolved conflicts between hot and moved documents. Let time ranges without any move
    again.
    """
    finder = ConflictFinder(stores, dataset)
    hot = hot_collection(stores, dataset)
    began_at = datetime.now(UTC)
    open_keys = set()
    replacement_ids = set()
    redated_keys = defaultdict[Unit, set[bytes]](set)
    unused_digests = set(finder.resolutions)
    with ExitStack() as operations:
        begin_once = cache(
            lambda: operations.enter_context(begin_operation(stores, Operation.RESOLVE, actor, [dataset]))
        )
        for pair in finder.find_all_pairs():
            unused_digests -= pair.digests
            if not finder.is_open(pair):
                replacement_ids.add(replacement_id(hot.collection, pair.hot))
                if pair.unit and not _has_same_unit(dataset, pair):
                    redated_keys[pair.unit].add(pair.key)
                continue
            if must_combine(pair):
                begin_once()
                if _resolve_pair(stores, dataset, pair, Combination(), actor):
                    continue
            open_keys.add(pair.key)
    open_keys = finder.confirm(open_keys)
    with stores.warm.transaction("count conflicts of", dataset.name) as connection:
        ledger.put_conflict_count(connection, dataset.name, len(open_keys))
        ledger.forget_resolutions(connection, dataset.name, unused_digests)
    forget_replacements(hot.documents, hot.collection, replacement_ids, began_at)
    # No merge is due for a version whose successor has another time.
    remove_replaced(stores, dataset, finder.records, redated_keys, actor)
    for move in stores.ledger.moves(dataset.name, [State.QUARANTINED]):
        if move.awaits(Remedy.RESOLVE_CONFLICTS) and open_keys.isdisjoint(hot.read_ids(move.unit)):
            with suppress(errors.NotFound):  # another run has released it
                stores.ledger.release(move.unit.name, dataset.name, move.unit.begin, actor, move.forced_because)
    return len(open_keys)


def _has_same_unit(dataset: Dataset, pair: VersionPair) -> bool:
    (at,) = document_times(dataset, RawBatch.from_documents([pair.hot]))
    return bool(at and pair.unit and pair.unit.begin <= at < pair.unit.end)


def _delays_expiry(stores: Stores, dataset: Dataset, pair: VersionPair, now: datetime) -> bool:
    """Return whether a conflict between two versions of a document keeps their time range from expiring although it is
    due.
    """
    unit = pair.unit
    retention = dataset.policy.retention
    hot = hot_collection(stores, dataset)
    if unit is None or retention is None or (expires_at := add_span(unit.end, retention)) > now:
        return False
    if not _has_same_unit(dataset, pair) or read_holds(stores, dataset).reason_for(unit):
        return False
    marks.require_reconciled(stores, OPERATION, marks.stores_of(stores, dataset) | {LAKE})
    newest_moved_at, _ = stores.ledger.unit_bounds(dataset.name)[-1]
    newest = max(newest_moved_at, hot.documents.newest_time(hot.collection, hot.time_field) or unit.begin)
    reference = read_expiry_reference(stores, dataset, (), newest, now)
    return reference is not None and expires_at <= reference


def _validate_request(
    stores: Stores, dataset: Dataset, id_texts: Collection[str], combination: Combination | None
) -> set[bytes]:
    """Validate a request to resolve conflicts, and return the keys of the selected documents.

    Unknown field paths are refused, because a misspelt path would let the hot value win.
    """
    keys = set()
    unknown_paths = {*combination.added, *combination.kept} if combination else set()
    for pair in list_conflicts(stores, dataset, id_texts):
        keys.add(pair.key)
        unknown_paths = {path for path in unknown_paths if not (has_path(pair.hot, path) or has_path(pair.moved, path))}
        if combination:
            # The result is discarded. A combination that cannot be applied must fail before anything is changed.
            combination.apply(pair)
    hint = f"Nothing was changed. To see the conflicting documents, run `{CONFLICTS_COMMAND} {dataset.name} --json`."
    if unknown_ids := [text for text in id_texts if _parse_key(text) not in keys]:
        raise errors.BadArgument(
            OPERATION, dataset.name, f"the document with the _id {unknown_ids[0]} has no conflict", hint
        )
    if keys and unknown_paths:
        raise errors.BadArgument(
            OPERATION, dataset.name, f"no selected document has the field {min(unknown_paths)}", hint
        )
    return keys


def _resolve_pair(
    stores: Stores, dataset: Dataset, pair: VersionPair, combination: Combination | None, actor: str
) -> bool:
    if combination:
        combined = replace(pair, hot=combination.apply(pair))
        # The resolution is recorded before the document is written, so a run after a crash cannot add the values again.
        with stores.warm.transaction(OPERATION, dataset.name) as connection:
            ledger.put_resolutions(connection, dataset.name, [combined.pair_digest])
        if not replace_unchanged(stores.hot_documents, dataset.hot_collection, pair.key, pair.hot, combined.hot):
            return False
    with stores.warm.transaction(OPERATION, dataset.name) as connection:
        ledger.put_resolutions(connection, dataset.name, [pair.moved_digest])
        details = {"resolution": "combine" if combination else "replace"}
        append_audit(
            connection, actor, "resolve-conflict", dataset.name, pair.unit.begin if pair.unit else None, details
        )
    return True


def _parse_key(text: str) -> bytes:
    try:
        return parse_key(text)
    except ValueError:
        hint = f"Write the _id exactly as `{CONFLICTS_COMMAND}` lists it."
        raise errors.BadArgument("read", f"the _id {text}", "the value is not valid Extended JSON", hint) from None
