"""Erase the sample rows that are stored with the results of data quality checks.

A sample may lack the column that identifies a person, and may outlive its row. An erasure therefore deletes all samples
of every dataset that has such a column. The pass or fail results and the counts are kept.
"""

from __future__ import annotations

from collections.abc import Collection

from tiering.erasure.plan import RunningErasure
from tiering.erasure.search import subject_datasets
from tiering.lifecycle.plan import ErasureRegistry
from tiering.model.text import plural
from tiering.stores.ledger import erasures as erasure_ledger
from tiering.stores.ledger import validations
from tiering.stores.ledger.compliance import erasure_rows
from tiering.stores.opening import Stores

STORE = "results"


def erase_samples(stores: Stores, erasures: Collection[RunningErasure]) -> None:
    """Delete the sample rows stored by data quality checks, and record the deletion for the erasure certificates.

    Call this after the people's rows have been deleted.
    """
    earlier_counts = [_count_erased_results(stores, erasure) for erasure in erasures]
    with stores.warm.transaction("erase", validations.SAMPLES) as connection:
        count = validations.erase_samples(connection, [dataset.name for dataset in subject_datasets(stores)])
        if not count:
            return
        for erasure, earlier_count in zip(erasures, earlier_counts, strict=True):
            erasure_ledger.record_place(connection, erasure.erasure_id, validations.SAMPLES, STORE, "", None, 0)
            erasure_ledger.record_outcome(
                connection, erasure.erasure_id, validations.SAMPLES, {"results": earlier_count + count}
            )


def _count_erased_results(stores: Stores, erasure: RunningErasure) -> int:
    places = erasure_ledger.list_places(stores.warm, erasure.erasure_id)
    return sum(place["details"]["results"] for place in places if place["store"] == STORE)


def erase_restored_samples(stores: Stores, registry: ErasureRegistry, *, dry_run: bool) -> list[str]:
    """Delete the sample rows of data quality checks that a restore or a failover has brought back after an erasure.

    All samples from before the end of the last erasure are deleted. Samples can return even if no table row does, for
    example if only Tiering's metadata database was restored.
    """
    ends = [row.closed_at for row in erasure_rows(stores.warm)]

    # While an erasure is open, a sample of any age may quote the person's rows.
    until = None if None in ends else max([*filter(None, ends), *(request.opened_at for request in registry.requests)])
    with stores.warm.transaction("erase", validations.SAMPLES, read_only=dry_run) as connection:
        if not validations.can_read_table(connection, validations.SAMPLES):
            return []
        names = [dataset.name for dataset in subject_datasets(stores)]
        count = validations.erase_samples(connection, names, until, dry_run=dry_run)
    return [f"The samples of {plural(count, 'validation result')} are erased again."] if count else []
