"""Erase the samples of stored validation results, which quote rows.

A sample need not include the subject column, and may outlive its row. So nothing is matched: every dataset that has a
subject loses all its samples. The verdicts and counts stay.
"""

from __future__ import annotations

from tiering.erasure.search import datasets
from tiering.erasure.stores import ledger as erasures
from tiering.erasure.stores.ledger import RunningErasure
from tiering.lifecycle.plan.compliance import ErasureRegistry
from tiering.model.text import plural
from tiering.stores.ledger import validations
from tiering.stores.ledger.compliance import erasure_rows
from tiering.stores.opening import Stores

STORE = "results"


def erase(stores: Stores, erasure: RunningErasure) -> None:
    """Delete the samples, and record that for the certificate. Call it once the person's rows are gone."""
    earlier = sum(one["details"]["results"] for one in erasures.places(stores.warm, erasure) if one["store"] == STORE)
    with stores.warm.transaction("erase", validations.SAMPLES) as connection:
        if count := validations.erase_samples(connection, [dataset.name for dataset in datasets(stores)]):
            erasures.record_found(connection, erasure, validations.SAMPLES, STORE, "", None, 0)
            erasures.record_done(connection, erasure, validations.SAMPLES, {"results": earlier + count})


def erase_restored(stores: Stores, registry: ErasureRegistry, *, dry_run: bool) -> list[str]:
    """Delete the samples from before the last erasure ended, which a restore or a failover has brought back.

    They can be back without any row, for example if only the ledger's database was restored.
    """
    ends = [row.closed_at for row in erasure_rows(stores.warm)]
    until = None if None in ends else max([*filter(None, ends), *(one.opened_at for one in registry.requests)])
    with stores.warm.transaction("erase", validations.SAMPLES, read_only=dry_run) as connection:
        if not validations.is_readable(connection, validations.SAMPLES):
            return []
        names = [dataset.name for dataset in datasets(stores)]
        count = validations.erase_samples(connection, names, until, dry_run=dry_run)
    return [f"The samples of {plural(count, 'validation result')} are erased again."] if count else []
