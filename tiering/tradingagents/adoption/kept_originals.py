"""Save unchanged copies ("originals") of TradingAgents-CN's documents, and read them back for conversion.

`tiering adopt` calls `open_mirror_pass` each time it reads through the TradingAgents-CN databases.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from itertools import combinations
from typing import Any

from tiering.ingest.files.plan import needs_batch
from tiering.model.text import plural
from tiering.policy.spans import EPOCH
from tiering.stores.mongo.server.connection import split_namespace
from tiering.stores.opening import Stores
from tiering.stores.scratch_database import scratch_database
from tiering.tradingagents.adoption.layouts import decide_layouts
from tiering.tradingagents.adoption.plan.bars import bars_in
from tiering.tradingagents.adoption.plan.databases import MAIN_DATABASE, MARKET
from tiering.tradingagents.adoption.plan.layouts import HISTORY, LayoutRecord, is_known, layout_of
from tiering.tradingagents.adoption.plan.routes import BARS, DELETED_AT, FUND_BARS, STATEMENTS, is_volatile
from tiering.tradingagents.adoption.reading import PlatformReader, Progress, open_reader
from tiering.tradingagents.adoption.stores.ledger import put_layouts, read_layouts
from tiering.tradingagents.adoption.stores.mongo import CollectionStats, Filters, PlatformServer, with_object_id
from tiering.tradingagents.originals.mirror import CollectionRequest, MirrorCounts, OriginalsMirror
from tiering.tradingagents.originals.slices import SliceLimits, compare_slices
from tiering.tradingagents.originals.store import HOW_TO_ADD, Originals, has_originals
from tiering.tradingagents.originals.stores import ledger
from tiering.tradingagents.originals.stores.documents import identity_of, try_decode
from tiering.tradingagents.originals.stores.index import VersionIndex

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PassScope:
    """Options for one pass that copies or compares the TradingAgents-CN databases.

    Attributes:
        filters: For each collection, a filter for the documents that may have changed. Others are read in full.
        is_quick: Whether to skip large collections that have neither a filter nor historical data, such as caches.
        is_dry: Whether to only compare, skipping the collections that the application constantly overwrites.
        is_replaced: Whether to accept a database that has none of the previously copied collections.
        has_all_deleted: Whether to convert all deleted documents, and not only those not yet marked as deleted.
        sliced: The filtered collections that are due for a full comparison, which is done in parts.
    """

    filters: Mapping[str, Filters] | None = None
    is_quick: bool = False
    is_dry: bool = False
    is_replaced: bool = False
    has_all_deleted: bool = False
    sliced: Collection[str] = ()
    limits: SliceLimits = field(default_factory=SliceLimits)


class KeptPlatform:
    """A source of TradingAgents-CN documents that reads historical data from Tiering's saved copies.

    Unlike the MongoDB server, it also returns documents that were deleted, or that the gateway moved out of MongoDB.
    """

    def __init__(self, platform: PlatformServer, index: VersionIndex, filters: Mapping[str, Filters]) -> None:
        self._platform = platform
        self._index = index
        self._filters = filters
        self.databases = platform.databases

    def collections(self) -> list[CollectionStats]:
        """List the collections that have documents on the MongoDB server, or among the saved copies being converted."""
        by_key = {(stats.name, stats.database): stats for stats in self._platform.collections()}
        for name in HISTORY:
            for database in self.databases:
                if next(self._index.documents(f"{database}.{name}"), None):
                    by_key.setdefault((name, database), CollectionStats(database, name, 0, 0))
        return [by_key[key] for key in sorted(by_key)]

    def read(
        self, collection: str, fields: Mapping[str, Any] | None = None, filters: Filters | None = None
    ) -> Iterator[dict[str, Any]]:
        """Yield a collection's documents from the saved copies that were selected for conversion.

        The MongoDB server is read too if the collection holds current state, or if the copies were selected with other
        filters than `filters`.
        """
        if collection not in HISTORY or self._filters.get(collection, filters) != filters:
            yield from self._platform.read(collection, fields, filters)
        for database in self._platform.roles.sources_of(collection):
            for document, deleted in self._index.documents(f"{database}.{collection}"):
                values = with_object_id(try_decode(document) or {"_id": identity_of(document)})
                if deleted:
                    values[DELETED_AT] = EPOCH + timedelta(milliseconds=deleted // 1000)
                yield values


@contextmanager
def open_mirror_pass(
    stores: Stores, platform: PlatformServer, progress: Progress, scope: PassScope
) -> Iterator[tuple[PlatformReader, MirrorCounts | None]]:
    """Save unchanged copies of the TradingAgents-CN documents, and yield a reader over them and their counts.

    The caller must convert the reader's documents inside the `with` block. If the policy keeps no such copies, the
    reader reads from MongoDB directly and the counts are None.
    """
    if not has_originals(stores.policies) or not (store := Originals(stores)).is_installed():
        if not scope.is_dry:
            log.warning(
                "The original documents are not being saved, so the TradingAgents-CN database cannot be restored. %s",
                HOW_TO_ADD,
            )
        yield open_reader(platform, progress, scope.filters), None
        return
    with scratch_database(stores.scratch_dir) as scratch:
        mirror = OriginalsMirror(
            store,
            platform.server,
            VersionIndex(scratch),
            datetime.now(UTC),
            progress,
            scope.is_dry,
            _market_copies(platform),
        )
        if not (scope.is_dry or scope.is_replaced):
            mirror.require_same_databases()
        filters = _valid_filters(mirror, scope)
        recorded = read_layouts(stores)
        layouts = recorded
        if not scope.is_dry:
            layouts = decide_layouts(stores, platform, mirror.namespaces(), recorded, is_quick=scope.is_quick)
        changed = {name for name in layouts if name not in recorded or layouts[name].layout != recorded[name].layout}
        requests = dict(_collection_requests(platform, mirror, replace(scope, filters=filters), layouts, changed))
        due = [namespace for namespace in mirror.namespaces() if split_namespace(namespace)[1] in scope.sliced]
        unfinished = compare_slices(mirror, requests, due, scope.limits)
        for namespace, since in ledger.read_unconverted(stores).items():
            if namespace in requests:
                requests[namespace] = _retain_unconverted(mirror, namespace, requests[namespace], since)
        counts = mirror.run(requests)
        counts.unexamined = sorted({*unfinished, *mirror.namespaces() - requests.keys()})
        if not scope.is_dry:
            # A dropped collection keeps its record, so that its deleted documents can still be queried.
            put_layouts(stores, recorded | layouts)
        _warn_of_missing_originals(counts)
        marked_until = ledger.read_value(stores, ledger.ALL, "marked") or {}
        for namespace in (name for name, request in requests.items() if request.is_retained and not request.only):
            mirror.retain_deleted(namespace, 0 if scope.has_all_deleted else marked_until.get(namespace, 0))
            marked_until[namespace] = mirror.index.last_deletion(namespace)
        for name in HISTORY:
            for preferred, other in combinations(platform.roles.sources_of(name), 2):
                mirror.omit_copies(f"{other}.{name}", f"{preferred}.{name}", requests[f"{preferred}.{name}"])
        reader = open_reader(KeptPlatform(platform, mirror.index, filters), progress, filters)
        yield reader, counts if mirror.known or not scope.is_dry else None
        if not scope.is_dry:
            ledger.put_value(stores, ledger.ALL, "marked", marked_until)
            ledger.note_converted(stores, requests)


def _valid_filters(mirror: OriginalsMirror, scope: PassScope) -> dict[str, Filters]:
    """Return the filters for changed documents, except for collections that are new or have been replaced.

    Those collections must be read in full.
    """
    filters = {}
    for name, by_database in (scope.filters or {}).items():
        # A database without a filter, such as a new one, is read in full without the others.
        filtered = [f"{database}.{name}" for database, only in by_database.items() if only]
        if filtered and all(map(mirror.is_same_collection, filtered)):
            filters[name] = by_database
    return filters


def _market_copies(platform: PlatformServer) -> set[str]:
    """List the market data collections outside the main database, as `database.collection`.

    TradingAgents-CN's own migration copies market data there, and the gateway usually removes old market data.
    """
    return {f"{database}.{name}" for database in platform.databases if database != MAIN_DATABASE for name in MARKET}


def _retain_unconverted(
    mirror: OriginalsMirror, namespace: str, request: CollectionRequest, since: int
) -> CollectionRequest:
    """Add saved documents that have not been converted yet to the documents that this copy will convert.

    Return `request`, extended to read any other documents that their conversion depends on.
    """
    if not (request.only and request.is_retained):
        return request
    collection = split_namespace(namespace)[1]
    mirror.retain_saved(namespace, since)
    if collection not in (BARS, FUND_BARS):  # their rows have no mark
        mirror.retain_deleted(namespace, since - 1)
    codes = set[str]()
    for document, deleted in mirror.index.documents(namespace):
        values = try_decode(document) or {}
        # A bar may take its units from others, and a statement's row may now belong to another document.
        if (collection == BARS and any(map(needs_batch, bars_in([values])))) or (collection == STATEMENTS and deleted):
            codes.update(values[key] for key in request.layout.keys if isinstance(values.get(key), str))
    same_shares = [{key: {"$in": sorted(codes)}} for key in request.layout.keys]
    return replace(request, only={"$or": [request.only, *same_shares]}) if codes else request


def _collection_requests(
    platform: PlatformServer,
    mirror: OriginalsMirror,
    scope: PassScope,
    layouts: Mapping[str, LayoutRecord],
    changed: Collection[str],
) -> Iterator[tuple[str, CollectionRequest]]:
    """Yield (namespace, request) pairs that say which documents to copy from each collection, and how to store them.

    `changed` lists the collections whose storage settings (layout) are new.
    """
    user_ids = {database: platform.user_ids(database) for database in platform.databases}
    sizes = {info.name: info.size_bytes for info in platform.collections()} if scope.is_quick else {}
    # History is listed even if it was dropped earlier, because its rows may still have to be marked.
    history = (f"{database}.{name}" for database in platform.databases for name in HISTORY)
    for namespace in sorted({*mirror.namespaces(), *history}):
        database, name = split_namespace(namespace)
        layout = layouts[namespace].layout if namespace in layouts else layout_of(name)
        layout = replace(layout, aliases=user_ids.get(platform.roles.live, {}) | user_ids[database])
        only = (scope.filters or {}).get(name, {}).get(database)
        is_new = namespace in changed
        if name in HISTORY:
            yield namespace, CollectionRequest(layout, only, is_retained=True, has_new_layout=is_new and not only)
        elif not is_known(name):
            yield namespace, CollectionRequest(layout, None if is_new else only, has_new_layout=is_new)
        else:
            is_skipped = sizes.get(name, 0) > scope.limits.small_bytes and mirror.is_same_collection(namespace)
            if not is_skipped and not (scope.is_dry and is_volatile(name)):
                yield namespace, CollectionRequest(layout)


def _warn_of_missing_originals(counts: MirrorCounts) -> None:
    if counts.withheld:
        text = "%s with settings or passwords cannot be kept without TIERING_BACKUP_KEY; a restore would lack them."
        log.warning(text, plural(counts.withheld, "document"))
    if counts.lost:
        text = (
            "The saved copies of %s are missing from every tier. See "
            "docs/tradingagents/adopting.md#after-a-restore-of-either-side."
        )
        log.warning(text, plural(counts.lost, "trimmed document"))
