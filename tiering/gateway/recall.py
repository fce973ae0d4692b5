"""Choose the stubs that a client's command needs, and have the keeper put their documents back."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from tiering.gateway.keeper import STUBS_AT_ONCE, StubKeeper, batch_stubs
from tiering.gateway.plan.filters import Reach, stub_query
from tiering.gateway.stores.state import RECALLED, id_filter

USE_RESOLUTION = timedelta(minutes=10)
"""How often the use of recalled documents is recorded."""


def recall(keeper: StubKeeper, namespace: str, reach: Reach) -> None:
    """Put back all trimmed documents within a reach, and record the use of those that are back already."""
    now = datetime.now(UTC)
    while recall_batch(keeper, namespace, reach, now, STUBS_AT_ONCE):
        pass


def recall_batch(
    keeper: StubKeeper, namespace: str, reach: Reach, now: datetime, limit: int, direction: int = 0
) -> bool:
    """Like `recall` for a limited number of stubs. Return whether there were any."""
    query = stub_query(namespace, reach) | {"used_at": {"$lt": now - USE_RESOLUTION}}
    stubs = list(keeper.state.find(query, "state", "size", limit=limit, direction=direction))
    if recalled_stubs := [stub for stub in stubs if stub["state"] == RECALLED]:
        keeper.state.update_stubs(id_filter(recalled_stubs), used_at=now)
    for part in batch_stubs(stub for stub in stubs if stub["state"] != RECALLED):
        keeper.put_back(namespace, part, now)
    return bool(stubs)
