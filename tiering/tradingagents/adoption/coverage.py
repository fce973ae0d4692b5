"""Report how Tiering stores each collection of the application TradingAgents-CN.

The report also lists the collections that are skipped when the migrated data is verified.
"""

from __future__ import annotations

from dataclasses import dataclass

from tiering.model import TimeFormat
from tiering.policy.kinds import row_datasets
from tiering.stores.opening import Stores
from tiering.tradingagents.adoption.plan.layouts import LayoutRecord
from tiering.tradingagents.adoption.plan.routes import DATASET_OF, is_volatile
from tiering.tradingagents.adoption.queries import find_query_obstacle, name_collections
from tiering.tradingagents.adoption.stores import ledger
from tiering.tradingagents.adoption.stores.mongo import PlatformServer
from tiering.tradingagents.originals.store import Originals, has_originals


@dataclass(frozen=True, slots=True)
class CollectionCoverage:
    """How Tiering stores one TradingAgents-CN collection, and whether the copy can be queried and verified.

    Attributes:
        collection: The collection's name, as `database.collection`.
        kept: "history" or "current state", possibly with "encrypted", or else the reason why there is no copy.
        time: The documents' timestamp field, with its format and whether it was inferred.
        tables: The table names under which `tiering query` can read the collection, if any.
        is_compared: Whether `tiering adopt verify` compares the collection with Tiering's copy.
    """

    collection: str
    kept: str
    time: str
    tables: list[str]
    is_compared: bool


def report_coverage(stores: Stores, platform: PlatformServer) -> list[CollectionCoverage]:
    """Describe how Tiering stores each non-empty TradingAgents-CN collection, as of the last copy."""
    is_saved = has_originals(stores.policies)
    has_key = is_saved and Originals(stores).confidential.vault is not None
    records = ledger.read_layouts(stores) if is_saved else {}
    query_names = name_collections(stores)
    dataset_names = {dataset.name for dataset in row_datasets(stores.policies)}
    reports = []
    for stats in platform.collections():
        namespace = f"{stats.database}.{stats.name}"
        is_converted = stats.name in DATASET_OF and stats.database in platform.roles.sources_of(stats.name)
        tables = [DATASET_OF[stats.name]] if is_converted else []
        record = records.get(namespace)
        if record is None:
            kept = "decided by the next copy" if is_saved else "no copy: the policy lacks `originals`"
            is_compared = is_converted or (is_saved and not is_volatile(stats.name))
            reports.append(CollectionCoverage(namespace, kept, "", tables, is_compared))
            continue
        if not find_query_obstacle(record):
            has_own_name = query_names.get(stats.name) == namespace and stats.name not in dataset_names
            tables.append(stats.name if has_own_name else namespace)
        kept = "history" if record.layout.time else "current state"
        is_compared = not is_volatile(stats.name)
        if record.layout.is_confidential:
            kept = f"{kept}, encrypted" if has_key else "no copy without TIERING_BACKUP_KEY"
            is_compared = is_compared and has_key
        reports.append(CollectionCoverage(namespace, kept, _describe_time(record), tables, is_compared))
    reports += [CollectionCoverage(name, "no copy: time series", "", [], False) for name in platform.list_time_series()]
    return sorted(reports, key=lambda report: report.collection)


def _describe_time(record: LayoutRecord) -> str:
    layout = record.layout
    if record.origin == "built in":
        return layout.time
    details = [str(layout.time_format)] if layout.time_format else []
    if layout.time_format is TimeFormat.ISO and layout.time_zone:
        details.append(layout.time_zone)
    return f"{layout.time or 'none'} ({', '.join([*details, record.origin])})"
