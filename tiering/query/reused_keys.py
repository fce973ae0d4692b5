"""Find the unique values that were used again after their row had left its table, whose indexes cannot see that."""

from __future__ import annotations

from collections.abc import Iterator

from tiering import errors
from tiering.lifecycle.lake.readable import is_deep_archived
from tiering.lifecycle.plan.fsck import FindingCode, FsckFinding
from tiering.model import Dataset
from tiering.model.text import plural
from tiering.query.api import query
from tiering.query.engine import quote_identifier
from tiering.stores.opening import Stores
from tiering.stores.postgres.unique_indexes import UniqueIndex, list_unguarded_indexes

EXAMPLES_MAX = 5


def find_reused_keys(stores: Stores) -> Iterator[FsckFinding]:
    """Yield a finding for each key or unique index that the rows of all tiers violate. Deep archive is not read."""
    for dataset in (dataset for dataset in stores.policies.datasets if dataset.hot == "postgresql"):
        units = stores.ledger.units(dataset.name, fingerprints=False)
        if not dataset.is_tiered or not units or any(map(is_deep_archived, units)):
            continue
        try:
            for index in _list_indexes(stores, dataset):
                yield from _check_index(stores, dataset, index)
        except errors.TieringError as exc:
            yield FsckFinding(FindingCode.UNREADABLE, dataset.name, f"{exc.operation} {exc.subject}: {exc.cause}")


def _list_indexes(stores: Stores, dataset: Dataset) -> list[UniqueIndex]:
    """List the table's unique indexes, and the policy's key if it has none of its own."""
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        indexes = list_unguarded_indexes(connection, dataset)
    key = dataset.table_key
    if key and not any(index.is_plain and set(index.parts) == set(key) for index in indexes):
        indexes.append(UniqueIndex("key", key, ", ".join(map(quote_identifier, key))))
    return indexes


def _check_index(stores: Stores, dataset: Dataset, index: UniqueIndex) -> Iterator[FsckFinding]:
    statement = f"""SELECT {index.values}, count(*) OVER () FROM {quote_identifier(dataset.name)}
                    WHERE {index.condition} GROUP BY {index.values} HAVING count(*) > 1
                    ORDER BY {index.values} LIMIT {EXAMPLES_MAX}"""
    try:
        rows = [list(row.values()) for row in query(stores, statement).to_pylist()]
    except errors.PermanentError as exc:
        if index.is_plain and set(index.parts) == set(dataset.table_key):
            raise
        yield FsckFinding(FindingCode.UNCHECKED_INDEX, dataset.name, f"{index.name}: {exc.cause}")
        return
    if rows:
        examples = ", ".join(f"({', '.join(map(str, row[:-1]))})" for row in rows)
        text = f"{plural(rows[0][-1], 'key')} with several rows: ({', '.join(index.parts)}) = {examples}"
        yield FsckFinding(FindingCode.REUSED_KEY, dataset.name, text)
