"""Decide how the age of rows is measured for a dataset whose policy has no `age_from`."""

from __future__ import annotations

from dataclasses import replace

from tiering.model import Dataset
from tiering.model.choices import AgeFrom
from tiering.stores.ledger.age_rule import is_age_rule_undecided
from tiering.stores.opening import Stores


def with_age_rule(stores: Stores, dataset: Dataset) -> Dataset:
    """Return the dataset with the `age_from` that is in force. Call this before planning its moves or its expiry.

    The default is the calendar. If the ledger says that the owner has to choose, only the rows that are due under both
    rules may move or expire, which are those that are due by the newest row. The alert `AgeRuleMissing` then fires.
    """
    if dataset.age_from is not None:
        return dataset
    with stores.warm.transaction("read the age rule of", dataset.name, read_only=True) as connection:
        is_undecided = is_age_rule_undecided(connection)
    return replace(dataset, age_from=AgeFrom.NEWEST_ROW if is_undecided else AgeFrom.CALENDAR)
