"""Search each time range with waiting rows for reopened ones, unless an earlier search has covered the same rows."""

from __future__ import annotations

from datetime import datetime

from tiering import errors
from tiering.lifecycle.planning.survey import survey_dataset
from tiering.lifecycle.reopen.removal import MoveUnderWay, Reopening
from tiering.model import Dataset, Form, Unit
from tiering.model.text import plural
from tiering.stores.ledger.adopted import put_adopted_value, read_adopted_value
from tiering.stores.opening import Stores

_SEARCHES = "searches for reopened rows, version 1"
"""The group of records in the ledger that has, for each dataset, the state of each time range at its last search."""


def remove_reopened_versions(stores: Stores, dataset: Dataset, now: datetime, owner: str) -> list[str]:
    """Remove the moved versions of the rows that wait for `move_when`. The process can be killed at any point.

    Return a message for each time range that was changed, and for each that the next run will have to try again.
    """
    if dataset.append_only:  # without a key, no row is a version of another
        return []
    if dataset.form is Form.TABLE:
        from tiering.lifecycle.reopen.tables import TableReopening as KindReopening
    else:
        from tiering.lifecycle.reopen.documents import DocumentReopening as KindReopening  # type: ignore[assignment]
    reopening = KindReopening(stores, dataset, now, owner)
    with stores.warm.transaction("read the searches of", dataset.name, read_only=True) as connection:
        old_states = read_adopted_value(connection, _SEARCHES, dataset.name) or {}

    states = {}
    warnings = []
    for residence in survey_dataset(stores, dataset, is_routine=True)[0]:
        unit = residence.unit
        if not residence.waiting_count or residence.is_kept:
            continue
        try:
            # The state is read before the search, so a row that is inserted during the search is not taken as covered.
            state = _describe_state(reopening, unit, reopening.hash_waiting_keys(unit))
            if state == old_states.get(unit.name) or reopening.search_and_remove(unit):
                states[unit.name] = state
        except errors.NotReconciled, errors.NotOwner, errors.StoreUnavailable:
            raise
        except MoveUnderWay:
            continue  # the next run searches the time range
        except errors.TieringError as exc:
            warnings.append(
                f"If a waiting row of {unit.name} was moved before, its moved version remains for now: {exc.cause}. "
                f"Deleting such a row from the hot tier would bring that version back. {exc.hint}".strip()
            )
    for name, count in reopening.removed_counts.items():
        warnings.append(
            f"Reopened {plural(count, 'row')} of {name}. Reopened rows are now only in the hot tier, where your "
            "application can change or delete them."
        )
    if states != old_states:
        with stores.warm.transaction("record the searches of", dataset.name) as connection:
            put_adopted_value(connection, _SEARCHES, dataset.name, states)
    return warnings


def _describe_state(reopening: Reopening, unit: Unit, keys_hash: str) -> str:
    """Return a text that changes with the keys of a time range's waiting rows, and with its moved copy."""
    record = reopening.stores.ledger.unit(unit.dataset, unit.begin)
    return f"{keys_hash} {record.unit.generation} {record.row_count}" if record else keys_hash
