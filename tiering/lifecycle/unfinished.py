"""Find operations, such as deletes, that were interrupted, so that queries and status reports can name them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from tiering.model import Dataset
from tiering.model.unfinished import UNDO_KINDS, UnfinishedWork, WorkKind
from tiering.stores.ledger.unfinished import read_open_work
from tiering.stores.opening import Stores

_FAMILY_KINDS = (WorkKind.DELETE, WorkKind.ERASURE, WorkKind.UNTIER, WorkKind.DISCARD, WorkKind.CASCADE, *UNDO_KINDS)
"""The operations that are recorded under the topmost parent table, but change its child tables too."""
_UNSEEN_KINDS = (WorkKind.CASCADE, WorkKind.KEYS)
"""The work that makes no difference to a read."""


def list_stopped_work(stores: Stores, datasets: Iterable[Dataset]) -> list[UnfinishedWork]:
    """List the unfinished operations on these datasets that no process is working on."""
    with_rows = [dataset for dataset in datasets if dataset.is_tiered and dataset.has_rows]
    stopped = _read_stopped_work(stores, with_rows) if with_rows else []
    if not stopped:
        return []
    # Locks are not read in the statement's snapshot, so an operation that has just finished can look stopped once.
    return [work for work in dict.fromkeys(_read_stopped_work(stores, with_rows)) if work in stopped]


def _read_stopped_work(stores: Stores, datasets: Collection[Dataset]) -> list[UnfinishedWork]:
    names = {dataset.name for dataset in datasets}
    root_names = {dataset.root.name for dataset in datasets}
    subject_names = sorted({dataset.name for dataset in datasets if dataset.subject})
    with stores.warm.transaction("list unfinished work of", ", ".join(sorted(names))) as connection:
        open_work = read_open_work(connection, names | root_names, subject_names)
    return [work for work in open_work if not work.is_running and (work.dataset in names or work.kind in _FAMILY_KINDS)]


def warn_of_stopped_work(stores: Stores, datasets: Iterable[Dataset], warn: Callable[[str], None]) -> None:
    """Call `warn` for each interrupted operation that has left no rows of these datasets half changed.

    A read that needs the rows of another interrupted operation fails instead (schema/stale_rows.py).
    """
    for work in list_stopped_work(stores, datasets):
        if work.kind is WorkKind.UNTIER or (work.span is None and work.kind not in _UNSEEN_KINDS):
            warn(f"{work.cause}. {work.remedy}")


def select_cascading(stores: Stores, names: Collection[str]) -> list[Dataset]:
    """List those of the named datasets whose moved rows wait to be deleted, because they refer to a deleted row."""
    with stores.warm.transaction("list", "the cascades", read_only=True) as connection:
        waiting_names = {work.dataset for work in read_open_work(connection, names) if work.kind is WorkKind.CASCADE}
    return [dataset for dataset in stores.policies.datasets if dataset.name in waiting_names]
