"""Compare a large collection with its saved originals in slices, which are ranges of `_id`.

Each round of `tiering adopt follow` compares only some slices, so that it does not hold the lock for long.

A range compares the column `id` as text, so every document and every row belongs to exactly one range.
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
"""The name of a ledger value: namespace → the `_id`s at which its running and queued comparisons continue."""


@dataclass(frozen=True, slots=True)
class SliceLimits:
    """Limits for comparing in slices: documents per slice, and seconds after which a round starts no extra slice.

    A collection without reliable timestamps is compared in every round, as long as it has at most `small_bytes`.
    """

    documents: int = 50_000
    seconds: float = 30
    small_bytes: int = 64 << 20


def compare_slices(
    mirror: OriginalsMirror, requests: Mapping[str, CollectionRequest], due: Collection[str], limits: SliceLimits
) -> list[str]:
    """Begin a comparison of the `due` namespaces, and continue each unfinished one by at least one slice.

    Return the namespaces whose comparison is still unfinished.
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
    """Return a range with about `count` ObjectIds at most, both on the server and in the store."""
    on_server = IdRange(begin, mirror.server.find_later_id(namespace, begin, count))
    end = table.find_later_id(mirror.store.stores, mirror.store.dataset, namespace, on_server, count, mirror.now)
    return IdRange(begin, end or on_server.end)
