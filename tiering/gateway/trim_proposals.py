"""Find the documents that are older than their window, verify their originals, and describe them as stubs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from datetime import datetime
from itertools import groupby, islice
from operator import itemgetter
from typing import Any

from tiering.gateway.keeper import digest_of
from tiering.gateway.plan import stubs
from tiering.gateway.stores import codec
from tiering.gateway.stores.server import UpstreamServer
from tiering.gateway.stores.state import PROPOSED, TRIM, GatewayState, Stub
from tiering.originals.plan import CollectionLayout, Original, in_parts, pack_refs
from tiering.originals.store import Originals
from tiering.policy.gateway import HotWindow

STUB_DOCUMENTS, STUB_BYTES = 500, 1 << 20


def propose(server: UpstreamServer, originals: Originals, window: HotWindow, now: datetime) -> Iterator[list[Stub]]:
    """Yield stubs in batches. Every document in them has just been read back from the originals, byte for byte."""
    namespace, layout = window.namespace, CollectionLayout(window.series[:1], window.time, window.subject)
    fields = stubs.token_fields([*window.series, *window.lookups], server.indexes(namespace), window.time)
    for part in in_parts(_groups(server, window, now), lambda group: sum(map(len, group))):
        documents = [document for group in part for document in group]
        kept = {one.document: one for one in originals.keep(namespace, layout, documents, now)}
        made = [stub_of(window, fields, [kept[one] for one in group if one in kept]) for group in part]
        yield [stub for stub in made if stub]


def _groups(server: UpstreamServer, window: HotWindow, now: datetime) -> Iterator[list[bytes]]:
    """Yield the documents of each future stub. Those that a stub lists already were recalled, and are still in use."""
    state = GatewayState(server)
    for _, series in groupby(server.older(window, stubs.cutoff(now, window.length)), itemgetter("series")):
        for ids in _runs(islice(series, window.keep, None)):
            listing = state.find({"ns": window.namespace, "ids": {"$in": ids}}, "ids")
            if free := set(ids).difference(*(stub["ids"] for stub in listing)):
                yield server.read(window.namespace, list(free))


def _runs(series: Iterator[stubs.Document]) -> Iterator[list[Any]]:
    ids, size = list[Any](), 0
    for one in series:
        if stubs.is_listable(one["_id"]) and one["size"] <= stubs.DOCUMENT_BYTES_MAX:
            ids.append(one["_id"])
            size += one["size"]
        if len(ids) == STUB_DOCUMENTS or size >= STUB_BYTES:
            yield ids
            ids, size = [], 0
    if ids:
        yield ids


def stub_of(window: HotWindow, fields: Sequence[str], originals: Sequence[Original]) -> Stub | None:
    """Describe documents, given in the order of `_id`, leaving out those that a stub cannot stand for."""
    chosen, ids, times, values = list[Original](), list[Any](), list[Any](), set[tuple[str, Any]]()
    for one in originals:
        document = codec.decode_exactly(one.document) if len(one.document) <= stubs.DOCUMENT_BYTES_MAX else None
        if document is None or (found := stubs.hashable_values(document, window.time, fields)) is None:
            continue
        if not times or type(document[window.time]) is type(times[0]):  # it may have changed since the scan
            chosen.append(one)
            ids.append(document["_id"])
            times.append(document[window.time])
            values.update(found)
    if not chosen:
        return None
    return {
        "ns": window.namespace,
        "state": PROPOSED,
        "todo": TRIM,
        "count": len(chosen),
        "size": sum(len(one.document) for one in chosen),
        "first": min(times),
        "last": max(times),
        "summary": asdict(stubs.summarise(ids, times, window.time, fields)),
        "digest": digest_of(one.document for one in chosen),
        "tokens": [stubs.token(window.namespace, field, value) for field, value in values],
        "ids": ids,
        "refs": pack_refs(one.ref for one in chosen),
    }
