"""Find the legal holds that protect a dataset's rows. Every operation that destroys rows uses these functions."""

from __future__ import annotations

from collections.abc import Sequence

from psycopg2.extensions import connection as Connection

from tiering.context import select_families
from tiering.lifecycle.plan.holds import DatasetHolds, is_former_name
from tiering.model import Dataset, Policies
from tiering.model.holds import Hold
from tiering.stores.ledger.definitions import read_definitions
from tiering.stores.ledger.holds import list_holds, lock_holds, read_unit_ends
from tiering.stores.opening import Stores


def read_holds(stores: Stores, dataset: Dataset) -> DatasetHolds:
    """Return the legal holds that currently protect a dataset."""
    with stores.warm.transaction("list holds of", dataset.name, read_only=True) as connection:
        return select_holds(connection, stores.policies, dataset, list_holds(connection))


def lock_dataset_holds(stores: Stores, connection: Connection, dataset: Dataset) -> DatasetHolds:
    """Return the legal holds that protect a dataset, and block changes to any hold until the transaction ends.

    A hold that is placed while a deletion commits therefore either stops the deletion or follows it.
    """
    lock_holds(connection)
    return select_holds(connection, stores.policies, dataset, list_holds(connection))


def select_holds(connection: Connection, policies: Policies, dataset: Dataset, holds: Sequence[Hold]) -> DatasetHolds:
    """Return the holds that apply to a dataset or its parent and child datasets, even under a former name."""
    if not holds:
        return DatasetHolds.of(dataset, (), {})
    family = [dataset, *select_families(policies, [dataset.name])]
    names = {member.name for member in family}
    if unknown_names := {hold.dataset for hold in holds if policies.dataset(hold.dataset) is None}:
        definitions, _ = read_definitions(connection)
        for member in family:
            names |= {name for name in unknown_names if is_former_name(name, member, definitions)}
    own_holds = [hold for hold in holds if hold.dataset in names]
    has_ranges = any(hold.begin for hold in own_holds)
    return DatasetHolds.of(dataset, own_holds, read_unit_ends(connection, dataset.name) if has_ranges else {})
