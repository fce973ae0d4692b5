"""Find duplicate values of keys and unique indexes across all tiers, for `tiering fsck`.

Duplicates can date from before the table had guards, or come from `late: replace` or `guard_constraints: false`.

The search reads the tables in many short transactions, to avoid holding a long snapshot. A concurrent write could cause
a false match, so any duplicates are then confirmed in a single snapshot.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from tiering import errors
from tiering.lifecycle.lake import is_deep_archived
from tiering.lifecycle.plan import FindingCode, FsckFinding
from tiering.lifecycle.schema import read_layout
from tiering.model import Dataset, Kind
from tiering.model.choices import QueryEngine
from tiering.model.text import plural
from tiering.model.unfinished import Staleness
from tiering.query.api import query
from tiering.query.auto.api import run_query
from tiering.query.engine import quote_identifier
from tiering.query.export.spool import open_spool
from tiering.query.postgres.binding import has_word
from tiering.query.postgres.loading import QueryOptions
from tiering.query.repeated_hashes import has_shared_hash
from tiering.query.statement import InexactValues
from tiering.stores.opening import Stores
from tiering.stores.postgres.unique_indexes import UniqueIndex, list_unguarded_indexes
from tiering.stores.progress import Progress
from tiering.stores.scratch_space import HINT as SCRATCH_HINT

log = logging.getLogger(__name__)

EXAMPLES_MAX = 5
SEARCH_MEMORY = "128MB"
_POLICY_KEY = "key"


def find_reused_keys(stores: Stores, datasets: Sequence[Dataset] = ()) -> Iterator[FsckFinding]:
    """Yield an fsck finding for each key or unique index that has duplicate values when all tiers are combined.

    Without `datasets`, all are searched. Datasets that have files in S3 deep archive are skipped.
    """
    for dataset in (dataset for dataset in datasets or stores.policies.datasets if dataset.hot == "postgresql"):
        units = stores.ledger.units(dataset.name, fingerprints=False)
        if not dataset.is_tiered or not units or any(map(is_deep_archived, units)):
            continue
        try:
            for index in _list_indexes(stores, dataset):
                yield from _check_index(stores, dataset, index)
        except errors.TieringError as exc:
            yield FsckFinding(FindingCode.UNREADABLE, dataset.name, f"{exc.operation} {exc.subject}: {exc.cause}")


def _list_indexes(stores: Stores, dataset: Dataset) -> list[UniqueIndex]:
    """List the unique indexes of a table whose values `tiering fsck` checks for duplicates across tiers.

    The key from the policy file is added if no index has exactly its columns.
    """
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        indexes = list_unguarded_indexes(connection, dataset)
    key = dataset.table_key
    if key and not any(index.is_plain and set(index.parts) == set(key) for index in indexes):
        indexes.append(UniqueIndex(_POLICY_KEY, key, ", ".join(map(quote_identifier, key))))
    return indexes


def _uses_text_columns(stores: Stores, dataset: Dataset, index: UniqueIndex) -> bool:
    """Return whether the search needs a column that is stored as text, such as citext, whose hashes would mislead."""
    names = [column.name for column in read_layout(stores, dataset).live if column.kind is Kind.EXACT_TEXT]
    expressions = index.condition if index.is_plain else f"{index.values} {index.condition}"
    return any(name in (*index.parts, *dataset.key) or has_word(expressions, name) for name in names)


def _may_have_duplicates(stores: Stores, dataset: Dataset, index: UniqueIndex) -> bool:
    rows = f"FROM {quote_identifier(dataset.name)} WHERE {index.condition}"
    progress = Progress("read the keys of", dataset.name)
    search = partial(query, stores, is_piecewise=True, progress=lambda _, row_count: progress.advance(row_count))
    key = ", ".join(map(quote_identifier, dataset.key))
    owner = f"hash({key})"  # an updated row can be seen twice, but with the same key
    if dataset.append_only or index.name == _POLICY_KEY:
        owner = "(row_number() OVER ())::UBIGINT"
    pa.default_memory_pool().release_unused()  # or the peak of the check of the files adds to this one
    with open_spool(stores.scratch_dir) as spool:
        statement = f"SELECT hash({index.values}) AS value, {owner} AS owner {rows}"
        try:
            search(statement, memory_limit=SEARCH_MEMORY, spool=spool)
        except errors.StoreFull:  # long values, or large row groups
            search(statement, spool=spool)
        pairs = (np.column_stack(batch.columns) for batch in spool.to_batches())
        try:
            return has_shared_hash(pairs, stores.scratch_dir)
        except OSError as exc:
            raise errors.StoreFull("compare the keys of", dataset.name, str(exc), SCRATCH_HINT) from exc


def _list_duplicates(stores: Stores, dataset: Dataset, index: UniqueIndex) -> list[list[Any]]:
    """List a few duplicate values of an index, each followed by the number of all such values."""
    groups = f"WHERE {index.condition} GROUP BY {index.values} HAVING count(*) > 1"
    select_list = f"{index.values}, count(*) OVER ()"
    clauses = f"{groups} ORDER BY {index.values} LIMIT {EXAMPLES_MAX}"
    if not _uses_text_columns(stores, dataset, index):
        with suppress(InexactValues):  # such as an infinite time in a key
            if not _may_have_duplicates(stores, dataset, index):
                return []
            return _as_lists(query(stores, f"SELECT {select_list} FROM {quote_identifier(dataset.name)} {clauses}"))
    table = ".".join(map(quote_identifier, dataset.hot_table.split(".", 1)))
    run = partial(run_query, stores, engine=QueryEngine.AUTO, options=QueryOptions(None, log.warning))
    # Without the sort, DuckDB can do the search for more types, such as enums.
    if not _as_lists(run(f"SELECT 1 FROM {table} {groups} LIMIT 1").rows):
        return []
    return _as_lists(run(f"SELECT {select_list} FROM {table} {clauses}").rows)


def _as_lists(rows: pa.Table) -> list[list[Any]]:
    return [list(row) for row in zip(*(column.to_pylist() for column in rows.columns), strict=True)]


def _check_index(stores: Stores, dataset: Dataset, index: UniqueIndex) -> Iterator[FsckFinding]:
    stores = stores.tolerating(dataset, *Staleness)
    try:
        rows = _list_duplicates(stores, dataset, index)
    except errors.PermanentError as exc:
        if index.is_plain and set(index.parts) == set(dataset.table_key):
            raise
        yield FsckFinding(FindingCode.UNCHECKED_INDEX, dataset.name, f"{index.name}: {exc.cause}")
        return
    if rows:
        examples = ", ".join(f"({', '.join(map(str, row[:-1]))})" for row in rows)
        text = f"{plural(rows[0][-1], 'key')} with several rows: ({', '.join(index.parts)}) = {examples}"
        yield FsckFinding(FindingCode.REUSED_KEY, dataset.name, text)
