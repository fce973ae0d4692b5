"""Report and reclaim the database space that moved rows occupied, by vacuuming or by `tiering shrink`."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from tiering import errors
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.operations.declarations import Operation
from tiering.lifecycle.operations.entry import begin_operation
from tiering.lifecycle.space.kinds import space_of
from tiering.model import Dataset
from tiering.model.space import ShrinkStep, SpaceUsage
from tiering.stores.ledger import space as ledger
from tiering.stores.ledger.survey import lease_owners
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS
from tiering.stores.postgres.rows import catalog
from tiering.stores.postgres.time_survey import SMALL_PAGES_MAX

log = logging.getLogger(__name__)


def read_usage(stores: Stores, dataset: Dataset, *, is_routine: bool = False) -> SpaceUsage | None:
    """Measure the disk space that a dataset's moves have freed. Return None if a database fails, so the caller can
    continue.
    """
    try:
        reusable_bytes = _estimate_reusable(stores, dataset) if is_routine and dataset.table else None
        if reusable_bytes is None:
            reusable_bytes = space_of(stores, dataset).measure_reusable()
        with stores.warm.transaction("measure", dataset.name, read_only=True) as connection:
            trash_bytes = ledger.sum_trash_bytes(connection, dataset.name)
            if reusable_bytes is None:
                saved_bytes = ledger.sum_saved_bytes(connection, dataset.name)
                return SpaceUsage(trash_bytes, 0, max(0, saved_bytes - trash_bytes))
            return SpaceUsage(trash_bytes, reusable_bytes, ledger.read_shrunk_bytes(connection, dataset.name))
    except errors.TieringError as exc:
        log.info("disk space is unknown dataset=%s cause=%s", dataset.name, exc.cause)
        return None


def _estimate_reusable(stores: Stores, dataset: Dataset) -> int | None:
    """Estimate a large ordinary table's reusable space from statistics; None for other tables.

    Statistics are used because an open monitor page would otherwise sample the table twice a minute.
    """
    with stores.hot.transaction("measure", dataset.name, read_only=True, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        is_by_rows = catalog.moves_by_rows(connection, dataset)
        if is_by_rows and catalog.count_pages(connection, dataset.table) > SMALL_PAGES_MAX:
            return catalog.estimate_reusable_bytes(connection, dataset.table)
    return None


def vacuum_tables(stores: Stores, datasets: Sequence[Dataset]) -> None:
    """Vacuum the tables from which rows were moved since the last cleanup. Failures are logged, and left to
    autovacuum.
    """
    for dataset in datasets:
        try:
            space_of(stores, dataset).vacuum()
        except errors.TieringError as exc:
            log.warning("The tables of %s were not vacuumed: %s", dataset.name, exc.cause)


def plan_shrink(stores: Stores, dataset: Dataset) -> list[ShrinkStep]:
    """List the table or collection rewrites that would return a dataset's free space to the file system."""
    require_definition(stores, dataset)
    return space_of(stores, dataset).plan_shrink()


def require_no_running_move(stores: Stores, dataset: Dataset) -> None:
    """Raise LeaseHeld if another run is moving or changing rows of the dataset."""
    with stores.warm.transaction("list moves of", dataset.name, read_only=True) as connection:
        for owner in lease_owners(connection, dataset.name).values():
            cause = f"another run ({owner}) is moving rows of this dataset"
            raise errors.LeaseHeld("shrink", dataset.name, cause, "Run the command again when that run has ended.")


def shrink_dataset(stores: Stores, dataset: Dataset, steps: Sequence[ShrinkStep], actor: str) -> list[int]:
    """Rewrite a dataset's tables or collections to return their free space to the file system, and return their new
    sizes.

    Raises:
        LeaseHeld: A move of the dataset, or another `tiering shrink`, is running.
        NotOwner, NotReconciled: The database is a copy, or was restored and not reconciled yet.
    """
    from tiering.lifecycle.install import install_dataset  # a slow import

    new_sizes = []
    with begin_operation(stores, Operation.SHRINK, actor, [dataset]):
        require_no_running_move(stores, dataset.root)
        # A rewrite forgets the defaults of added columns and hides a migration's traces, so both are recorded first.
        install_dataset(stores, dataset)
        for step in steps:
            new_sizes.append(space_of(stores, dataset).shrink(step))
            returned_bytes = max(0, step.size_bytes - new_sizes[-1])
            with stores.warm.transaction("record the shrink of", dataset.name) as connection:
                ledger.add_shrunk_bytes(connection, dataset.name, returned_bytes)
                details = {"location": step.location, "method": step.method, "bytes": returned_bytes}
                append_audit(connection, actor, "shrink", dataset.name, None, details)
        # Record the table's new file now. After later deletes, it could be mistaken for a TRUNCATE.
        install_dataset(stores, dataset)
    return new_sizes
