"""Collect the size of the backups for the cost in the overview and in `tiering plan`."""

from __future__ import annotations

import logging
from contextlib import suppress

from tiering import errors
from tiering.backup import sources_of
from tiering.model.backup import BackupStrategy, StoreName
from tiering.monitor.plan.running_cost import RunningCost, estimate_running_cost
from tiering.policy.backups import parse_strategy
from tiering.policy.recovery import read_idle_upload_seconds
from tiering.settings import Settings, read_policies
from tiering.stores.ledger.catalogue import sum_backup_bytes
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)

_TIMEOUT_SECONDS = 5


def collect_running_cost(settings: Settings, stores: Stores) -> RunningCost:
    """Estimate the cost of backups and requests. A backup directory has no price."""
    text = read_policies(settings.policies)
    strategy = BackupStrategy(()) if settings.backup_dir else parse_strategy(text, str(settings.policies))
    server_counts = {store: len(sources_of(settings, store)) for store in StoreName}
    return estimate_running_cost(
        strategy, server_counts, _measure_backups(stores) if strategy.stores else 0, stores.policies.prices,
        idle_seconds=read_idle_upload_seconds(text), interval_seconds=settings.archive_interval_seconds,
    )  # fmt: skip


def _measure_backups(stores: Stores) -> int:
    """The ledger has the sizes of the backups, whose chunks are too many to list. Only the archives are listed."""
    size_bytes = 0
    with (
        suppress(errors.NotFound, errors.AccessDenied),  # nothing is installed, or this is a reader's role
        stores.warm.transaction("measure", "the backups", read_only=True) as connection,
    ):
        size_bytes = sum_backup_bytes(connection)
    try:
        if size_bytes and (vault := stores.open_backups(_TIMEOUT_SECONDS)):
            size_bytes += sum(stat.size for stat in vault[0].list("log/"))
    except errors.TieringError as exc:
        log.warning("the cost of backups lacks the archived WAL and oplog: %s", exc.cause)
    return size_bytes
