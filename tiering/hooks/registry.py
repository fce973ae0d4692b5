"""Every call from the engine to `tiering.tradingagents`.

The policy parser imports this module, and with it every command and the client. Only pure modules are therefore
imported at the top, and each hook imports its implementation when it is called. Pure code may use `trading_names` and
`dataset_traits`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from datetime import datetime
from typing import TYPE_CHECKING

from tiering.hooks.interface import DatasetTraits, SampleData
from tiering.tradingagents.plan import ORIGINALS, is_originals
from tiering.tradingagents.plan import trading_names as trading_names

if TYPE_CHECKING:
    from pathlib import Path

    from pydantic import SecretStr

    from tiering.model import Dataset, Unit
    from tiering.model.reconcile import Loss
    from tiering.model.watched import Sample
    from tiering.process.service import Reporter, Service
    from tiering.settings import Settings
    from tiering.stores.opening import Stores


def dataset_traits(name: str, key: object) -> DatasetTraits:
    """Return the traits of the dataset with this name and key. The key need not be validated yet."""
    if not is_originals(name, key):
        return DatasetTraits()
    return DatasetTraits(
        expires=False,  # originals are the only copy of trimmed documents
        compacts_small_files=False,  # they are read by key, and a compacted file would store them twice
        unique_texts=("id", "version"),
        blob_column="document",
    )


# -- safety checks ----------------------------------------------------------------------------------------------


def require_deletable_rows(stores: Stores, dataset: Dataset, keys: Mapping[Unit, set[bytes]], now: datetime) -> None:
    """Before a deletion: raise HeldError if one of the rows is the only copy of a trimmed document."""
    if keys and is_originals(dataset.name, dataset.key):
        from tiering.tradingagents.stubs import require_untrimmed

        require_untrimmed(stores, dataset, keys, now)


def wait_for_adoption(stores: Stores, wait_seconds: float) -> None:
    """During an erasure: wait for a round of `tiering adopt` that began earlier, and may still copy the person.

    Raises:
        LeaseHeld: the round did not end in time.
    """
    from tiering.tradingagents.originals import lock_originals

    with lock_originals(stores, wait_seconds):
        pass


def verify_restored_mongo(url: SecretStr, backup_id: str, now: datetime) -> None:
    """After the test restore of a backup: raise VerificationError unless the server's stubs have their originals."""
    from tiering.tradingagents.stubs import open_stubs

    with open_stubs(url) as stubs:
        if stubs.namespaces():
            # Imported only here, because a backup without stubs needs no query engine.
            from tiering.tradingagents.stubs import require_resolvable

            require_resolvable(stubs, backup_id, now)


def postgres_recovery_warnings(at: datetime) -> list[str]:
    """For the plan of a recovery: warn of the trimmed documents whose only copy was saved after its target."""
    from tiering.tradingagents.gateway import warn_of_later_originals

    return warn_of_later_originals(at)


def before_postgres_recovery(settings: Settings, stack_dir: Path | None, at: datetime) -> None:
    """Recall the trimmed documents that a recovery to `at` would lose. A failure is logged, and does not stop it.

    `stack_dir` is the embedded stack whose PostgreSQL may be started for this.
    """
    from tiering.tradingagents.gateway import recall_later_originals

    recall_later_originals(settings, stack_dir, at)


def reconcile_platform(
    stores: Stores, now: datetime, *, dry_run: bool, unrepaired_datasets: Collection[str] = ()
) -> list[Loss]:
    """At the end of a reconciliation: record the stubs that the ledger lacks, and return the lost trimmed documents."""
    if ORIGINALS in unrepaired_datasets:
        return []  # the pending repair may bring the missing originals back
    from tiering.tradingagents.stubs import reconcile_stubs

    return reconcile_stubs(stores, now, dry_run=dry_run)


# -- metrics ----------------------------------------------------------------------------------------------------


def platform_followed_until(stores: Stores) -> datetime | None:
    """Return when the last complete round of `tiering adopt follow` began; None unless the platform is followed."""
    from tiering.tradingagents.originals import followed_until

    return followed_until(stores)


def open_gateway_collector(settings: Settings, stores: Stores) -> AbstractContextManager[Callable[[], Sample]]:
    """Open the monitor's collector of the gateway's metrics. It needs TIERING_PLATFORM_URL."""
    from tiering.tradingagents.gateway import open_collector

    return open_collector(settings, stores)


# -- for deployments/ -------------------------------------------------------------------------------------------


def make_gateway_service(report: Reporter) -> Service:
    """Create the gateway as a background service of `tiering up`."""
    from tiering.tradingagents.gateway import Gateway

    return Gateway(report)


def make_sample_data(symbols: int, days: int, seed: int) -> SampleData:
    """Return what `tiering seed` generates with these options."""
    from tiering.tradingagents.seed import TradingSampleData
    from tiering.tradingagents.seed.api import SeedScale

    return TradingSampleData(SeedScale(symbols, days, seed=seed))
