"""Define which flows, servers and backups apply to each kind of dataset: tables, documents and files."""

from __future__ import annotations

from typing import override

from tiering.model import Dataset, Form, Policies
from tiering.model.backup import StoreName
from tiering.model.kinds import select_by_kind
from tiering.policy.usage import MONGODB

_AGE_OF_FLOW = {
    "hot_to_warm": "hot_to_warm",
    "compress": "compression",
    "warm_to_cold": "warm_to_cold",
    "expire": "retention",
}


class DatasetRules:
    """Which Prefect flows, servers and backups apply to one kind of dataset: tables, documents or files.

    Attributes:
        flows: The names of the lifecycle flows that act on such datasets.
        needs: The optional servers, such as MongoDB, that those flows require.
    """

    flows: tuple[str, ...] = ("hot_to_warm", "compress", "warm_to_cold", "expire")
    needs: frozenset[str] = frozenset()

    def awaited_backups(self, dataset: Dataset) -> list[StoreName]:
        """Return the stores that must be backed up before the data of a dataset with `wait_for_backup` is moved or
        expired.
        """
        hot_store = StoreName(dataset.hot)
        return [hot_store, StoreName.LAKE] if dataset.policy.warm_to_cold else [hot_store]

    def implied_sources(self, dataset: Dataset) -> list[tuple[str, str]]:
        """List the tables or collections whose names Tiering derives from the dataset's name, which no other dataset
        may use.

        Each entry is `("table", name)` or `("collection", name)`.
        """
        return []


class _TableRules(DatasetRules):
    @override
    def implied_sources(self, dataset: Dataset) -> list[tuple[str, str]]:
        return [] if dataset.table else [("table", dataset.hot_table)]


class _DocumentRules(DatasetRules):
    needs = frozenset({MONGODB})

    @override
    def implied_sources(self, dataset: Dataset) -> list[tuple[str, str]]:
        warm_source = ("collection", f"warm_{dataset.name}")
        return [warm_source] if dataset.collection else [warm_source, ("collection", dataset.name)]


class _FileRules(DatasetRules):
    flows = ("expire",)

    @override
    def awaited_backups(self, dataset: Dataset) -> list[StoreName]:
        return [StoreName.LAKE]


def rules_of(dataset: Dataset) -> DatasetRules:
    """Return which flows, servers and backups apply to a dataset, depending on whether it has rows, documents or
    files.
    """
    return select_by_kind(dataset, table=_TableRules(), documents=_DocumentRules(), files=_FileRules())


def applies_to(flow: str, dataset: Dataset) -> bool:
    """Return whether a lifecycle flow, such as `warm_to_cold` or `compact`, can have work for a dataset."""
    if flow == "archive":
        return bool(dataset.storage)
    if flow == "compact":
        return applies_to("warm_to_cold", dataset)
    return flow in rules_of(dataset).flows and bool(getattr(dataset.policy, _AGE_OF_FLOW[flow]))


def needs_files_bucket(policies: Policies) -> bool:
    """Return whether the files bucket is in use: for datasets of files, or for the heartbeats that time a mirror."""
    return bool(policies.regions) or any(dataset.form is Form.FILES for dataset in policies.datasets)


def list_s3_needs(dataset: Dataset) -> list[str]:
    """Describe the keys of a table or collection that only a lake on S3 can honor."""
    needs = []
    if dataset.has_rows and dataset.lock:
        needs.append(f"`lock` of {dataset.name} needs S3 Object Lock")
    if dataset.has_rows and dataset.storage:
        needs.append(f"`storage` of {dataset.name} needs S3's storage classes")
    return needs


def row_datasets(policies: Policies) -> list[Dataset]:
    """List the datasets of tables and collections that move between tiers. Datasets of files are left out."""
    return [dataset for dataset in policies.datasets if dataset.is_tiered and dataset.has_rows]
