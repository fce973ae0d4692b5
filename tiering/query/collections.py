"""Let a SQL query read the MongoDB collections that `tiering adopt` has copied, each as a table of JSON documents.

These tables are not datasets of the policy file. Their rows come from the dataset `originals`, which holds the copied
documents. Only the code in `tiering.tradingagents` can decode those rows.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from datetime import datetime, timedelta

import pyarrow as pa

from tiering.hooks.loader import load_platform
from tiering.model import Column, Kind
from tiering.policy.trading_names import ORIGINALS
from tiering.query.engine import DatasetScan, Progress, quote_identifier
from tiering.query.plan.references import find_table_references, redirect_references
from tiering.query.plan.syntax import Node, find_dataset_needs
from tiering.query.scans import plan_scan
from tiering.query.staging import fill_table
from tiering.query.stores import duck
from tiering.stores.arrow.types import arrow_schema
from tiering.stores.opening import Stores

COLUMNS = (
    Column("_id", "text", Kind.TEXT),
    Column("ts", "timestamp with time zone", Kind.TIMESTAMPTZ),
    Column("user_id", "text", Kind.TEXT),
    Column("source_deleted_at", "timestamp with time zone", Kind.TIMESTAMPTZ),
    Column("document", "text", Kind.TEXT),
)


def resolve_collections(stores: Stores, select: Node, dataset_names: Collection[str]) -> dict[str, str]:
    """Point a statement's remaining table names at copied collections. Return their namespaces by view name."""
    references = [node for node in find_table_references(select) if not node["catalog_name"]]
    references = [node for node in references if node["schema_name"] or node["table_name"].lower() not in dataset_names]
    if not references or not stores.policies.dataset(ORIGINALS):
        return {}
    names = load_platform().name_collections(stores)
    names = {name.lower(): namespace for name, namespace in names.items()} | names
    views: dict[str, str] = {}
    targets = []
    for reference in references:
        name = ".".join(filter(None, (reference["schema_name"], reference["table_name"])))
        if namespace := names.get(name) or names.get(name.lower()):
            # DuckDB ignores the case of names and MongoDB does not, so the views are numbered.
            targets.append((reference, views.setdefault(namespace, f"collection {len(views)}")))
    redirect_references(select, targets)
    return {view: namespace for namespace, view in views.items()}


def fetch_collections(
    engine: duck.Connection,
    stores: Stores,
    select: Node,
    namespaces: Mapping[str, str],
    time_zone: str,
    progress: Progress,
    warn: Callable[[str], None],
    *,
    needs_no_rows: bool,
) -> None:
    """Load the rows that a statement needs of each collection, and define its view."""
    originals = stores.policies.dataset(ORIGINALS)
    names = [column.name for column in COLUMNS]
    for need in find_dataset_needs(select, dict.fromkeys(namespaces, names)):
        assert originals is not None
        dataset = replace(originals, name=need.dataset, key=("ts", "_id"))
        scan = replace(plan_scan(engine, dataset, select, need, COLUMNS, time_zone), columns=COLUMNS)
        is_wanted = _time_test(scan.without_rows() if needs_no_rows else scan)
        has_documents = "document" in need.columns
        parts = load_platform().read_collection(
            stores, namespaces[need.dataset], is_wanted, warn, has_documents=has_documents
        )
        schema = pa.schema([arrow_schema(COLUMNS).field(name) for name in names])
        fill_table(engine, scan, "saved", (pa.RecordBatch.from_pylist(rows, schema) for rows in parts), progress)
        rows_table = quote_identifier(f"{need.dataset} saved")
        with duck.map_errors("define view", need.dataset):
            engine.execute(
                f"CREATE TEMP VIEW {quote_identifier(need.dataset)} AS SELECT {', '.join(names)} FROM {rows_table}"
            )


def _time_test(scan: DatasetScan) -> Callable[[datetime], bool]:
    """Return a test of whether a row with some time can pass the scan's filters."""
    return lambda at: scan.overlaps(at, at + timedelta(microseconds=1))
