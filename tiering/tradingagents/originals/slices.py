"""Compare a large MongoDB collection with its saved copies, one range of `_id`s (a slice) at a time.

Each incremental copy by `tiering adopt follow` compares only some ranges, so that it does not hold the lock for long.
IDs are compared as text, so every document and every saved copy belongs to exactly one range.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from tiering.tradingagents.originals import table
from tiering.tradingagents.originals.mirror import CollectionRequest, OriginalsMirror
from tiering.tradingagents.originals.plan import IdRange
from tiering.tradingagents.originals.stores import ledger

_POSITIONS = "comparisons"
"""The name under which Tiering stores the `_id` at which each collection's unfinished comparisons continue."""


@dataclass(frozen=True, slots=True)
class SliceLimits:
    """Limits on how much of a large collection one incremental copy compares with its saved documents.

    `documents` is the size of each compared range, and after `seconds` no extra range is started. A collection without
    reliable timestamps is compared in full every time, if it has at most `small_bytes`.
    """

    documents: int = 50_000
    seconds: float = 30
    small_bytes: int = 64 << 20


def compare_slices(
    mirror: OriginalsMirror, requests: Mapping[str, CollectionRequest], due: Collection[str], limits: SliceLimits
) -> list[str]:
    """Start comparing the `due` collections with their saved copies, and continue the unfinished comparisons.

    Each comparison advances by at least one range of `_id`s. Return the collections that are still unfinished.
    """
    stores = mirror.store.stores
    deadline = time.monotonic() + limits.seconds
    positions: dict[str, list[str]] = ledger.read_value(stores, ledger.ALL, _POSITIONS) or {}
    for namespace in due:
        # A running comparison may already have passed the change, so another one is queued ("" is the first position).
        # Restarting the running comparison instead could keep it from ever ending.
        if "" not in positions.setdefault(namespace, []):
            positions[namespace].append("")

    for namespace, begins in positions.items():
        request = requests.get(namespace)

        # A request without a filter reads the whole collection anyway.
        while begins and request and request.only:
            ids = _next_range(mirror, namespace, begins[0], limits.documents)
            mirror.compare_range(namespace, request.layout, ids)
            begins[:1] = [ids.end] if ids.end else []
            ledger.put_value(stores, ledger.ALL, _POSITIONS, positions)
            if time.monotonic() >= deadline:
                break
    return [name for name, request in requests.items() if request.only and positions.get(name)]


def _next_range(mirror: OriginalsMirror, namespace: str, begin: str, count: int) -> IdRange:
    """Return the next `_id` range to compare, with at most about `count` documents in MongoDB and in Tiering."""
    on_server = IdRange(begin, mirror.server.find_later_id(namespace, begin, count))
    end = table.find_later_id(mirror.store.stores, mirror.store.dataset, namespace, on_server, count, mirror.now)
    return IdRange(begin, end or on_server.end)
