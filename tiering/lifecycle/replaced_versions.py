"""Remove the moved versions of documents that have a successor in the hot collection.

A version that stayed would return if the application deleted its successor.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from datetime import UTC, datetime

from tiering import errors
from tiering.lifecycle.cancel import cancel_move
from tiering.lifecycle.documents.conflicts import ConflictFinder
from tiering.lifecycle.move_context import MoveContext
from tiering.model import Dataset, State, Unit
from tiering.stores.ledger import takeover
from tiering.stores.ledger.move_details import Remedy
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)


def remove_resolved(stores: Stores, dataset: Dataset, actor: str) -> None:
    """Remove the moved versions that the user has chosen to replace, by resolving a conflict or by loading a file."""
    finder = ConflictFinder(stores, dataset)
    if not finder.resolutions:
        return
    keys_by_unit = defaultdict[Unit, set[bytes]](set)
    for pair in finder.find_all_pairs():
        if pair.unit and not finder.resolutions.isdisjoint(pair.digests):
            keys_by_unit[pair.unit].add(pair.key)
    for unit in keys_by_unit:
        _cancel_stopped_move(stores, dataset, unit, actor)
    for name, cause in remove_replaced(stores, dataset, finder.records, keys_by_unit, actor).items():
        log.warning("The replaced documents of %s stay until a later run, because %s.", name, cause)


def remove_replaced(
    stores: Stores, dataset: Dataset, records: Sequence[UnitRecord], keys_by_unit: Mapping[Unit, Set[bytes]], actor: str
) -> dict[str, str]:
    """Remove documents from moved time ranges. Return the busy or held ranges, which a later run takes, and why."""
    causes = {}
    for record in records:
        if keys := keys_by_unit.get(record.unit):
            from tiering.lifecycle.reopen.documents import DocumentReopening  # deferred, as this is rarely needed

            try:
                DocumentReopening(stores, dataset, datetime.now(UTC), actor).remove_versions(record, keys)
            except (errors.LeaseHeld, errors.HeldError, errors.CommitConflict) as exc:
                causes[record.unit.name] = exc.cause
    return causes


def _cancel_stopped_move(stores: Stores, dataset: Dataset, unit: Unit, actor: str) -> None:
    """Cancel a move that a conflict has stopped, because a range with an open move cannot be rewritten."""
    for move in stores.ledger.moves(dataset.name, [State.QUARANTINED], unit.begin):
        if move.awaits(Remedy.RESOLVE_CONFLICTS):
            with suppress(errors.LeaseHeld), stores.warm.transaction("cancel", str(move)) as connection:
                if takeover.take_unit(connection, unit, "cancel") == move.move_id:
                    context = MoveContext(stores, dataset, move, datetime.now(UTC), actor)
                    cancel_move(context, connection, "its conflicts were resolved")
