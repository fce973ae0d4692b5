"""Prepare to move old documents out of MongoDB: find them, verify their saved copies, and describe them.

Each group of documents is described by a small record (a stub), which the gateway then acts on.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from datetime import datetime
from itertools import groupby, islice
from operator import itemgetter
from typing import Any

from tiering.policy.gateway import HotWindow
from tiering.policy.spans import EPOCH, LATEST
from tiering.tradingagents.gateway.keeper import digest_of
from tiering.tradingagents.gateway.plan import stubs
from tiering.tradingagents.gateway.plan.census import take_census
from tiering.tradingagents.gateway.stores import codec
from tiering.tradingagents.gateway.stores.server import UpstreamServer
from tiering.tradingagents.gateway.stores.state import PROPOSED, TRIM, GatewayState, Stub
from tiering.tradingagents.originals import table
from tiering.tradingagents.originals.plan import CollectionLayout, Original, VersionReference, batch_by_size
from tiering.tradingagents.originals.store import Originals
from tiering.tradingagents.stubs.plan.manifest import MICROSECOND, build_manifest, pack_manifest, pack_refs

STUB_DOCUMENTS = 500
STUB_BYTES = 1 << 20


def propose_stubs(
    server: UpstreamServer, originals: Originals, window: HotWindow, now: datetime, saved_until: datetime = LATEST
) -> Iterator[tuple[list[Stub], int]]:
    """Group a collection's old documents for archiving, and yield batches of the groups' records (stubs).

    Each batch comes with the number of documents that were skipped because their copies were saved after `saved_until`.
    The saved copy of every included document has just been read back and compared, byte for byte.
    """
    until = (saved_until - EPOCH) // MICROSECOND
    namespace = window.namespace
    layout = CollectionLayout(window.series[:1], window.time, window.subject)
    fields = stubs.token_fields([*window.series, *window.lookups], server.indexes(namespace), window.time)
    for part in batch_by_size(_document_groups(server, window, now), lambda group: sum(map(len, group))):
        documents = [document for group in part for document in group]
        kept = originals.keep(namespace, layout, documents, now)
        saved = table.read_saved_times(originals.stores, originals.dataset, namespace, [row.ref for row in kept], now)
        ready = {row.document: row for row in kept if row.ref in saved and saved[row.ref] <= until}
        proposals = []
        for group in part:
            ready_originals = [ready[document] for document in group if document in ready]
            if stub := stub_of(window, fields, ready_originals, saved):
                proposals.append(stub)
        yield proposals, len(kept) - len(ready)


def _document_groups(server: UpstreamServer, window: HotWindow, now: datetime) -> Iterator[list[bytes]]:
    """Yield a collection's old BSON documents in the groups in which they will be archived."""
    state = GatewayState(server)
    for _, series in groupby(server.find_older(window, stubs.trim_cutoff(now, window.length)), itemgetter("series")):
        for ids in _batch_ids(islice(series, window.keep, None)):
            # A document that is on the server although a stub lists it was recalled, and is still in use.
            if unlisted_ids := set(ids) - state.listed_ids(window.namespace, ids):
                yield server.read(window.namespace, list(unlisted_ids))


def _batch_ids(series: Iterator[stubs.Document]) -> Iterator[list[Any]]:
    ids = list[Any]()
    size = 0
    for entry in series:
        if stubs.is_listable(entry["_id"]) and entry["size"] <= stubs.DOCUMENT_BYTES_MAX:
            ids.append(entry["_id"])
            size += entry["size"]
        if len(ids) == STUB_DOCUMENTS or size >= STUB_BYTES:
            yield ids
            ids = []
            size = 0
    if ids:
        yield ids


def stub_of(
    window: HotWindow,
    fields: Sequence[str],
    originals: Sequence[Original],
    saved: Mapping[VersionReference, int] | None = None,
) -> Stub | None:
    """Build the record (a stub) that will stand in for these documents once they are moved out of MongoDB.

    The documents must be sorted by `_id`. Those that a stub cannot describe are omitted. Return None if none remains.
    """
    members = list[Original]()
    ids = list[Any]()
    times = list[Any]()
    values = set[tuple[str, Any]]()
    documents = []
    for original in originals:
        if len(original.document) > stubs.DOCUMENT_BYTES_MAX:
            continue
        document = codec.decode_exactly(original.document)
        if document is None or (pairs := stubs.hashable_values(document, window.time, fields)) is None:
            continue

        # The scan grouped the documents by the type of their time, but a document may have changed since.
        if not times or type(document[window.time]) is type(times[0]):
            members.append(original)
            documents.append(document)
            ids.append(document["_id"])
            times.append(document[window.time])
            values.update(pairs)
    if not members:
        return None

    # An erasure does not reach stubs, so the census must contain no value that could identify a person.
    is_personal = any(original.ref.subject for original in members)
    shared = [name for name in (*window.series, *(() if is_personal else window.lookups)) if name not in window.subject]
    return {
        "ns": window.namespace,
        "state": PROPOSED,
        "todo": TRIM,
        "count": len(members),
        "size": sum(len(original.document) for original in members),
        "first": min(times),
        "last": max(times),
        "summary": asdict(stubs.summarise(ids, times, window.time, fields)),
        "census": take_census(documents, window.time, shared),
        "digest": digest_of(original.document for original in members),
        "tokens": [stubs.hash_token(window.namespace, field, value) for field, value in values],
        "ids": ids,
        "is_dated": all(stubs.is_dated_as(time, row.ref.at) for time, row in zip(times, members, strict=True)),
        "manifest": pack_manifest(build_manifest([original.ref for original in members], saved or {})),
        "refs": pack_refs(original.ref for original in members),
    }
