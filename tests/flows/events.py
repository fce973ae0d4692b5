"""Read events from the Prefect server."""

from __future__ import annotations

from typing import Any

from prefect.client.orchestration import get_client

from tests.support.wait import wait_until


def events(name: str, count: int) -> list[dict[str, Any]]:
    """Read the events of a name once so many have come: the server takes them in its own time."""
    wanted = {"filter": {"event": {"name": [name]}}}
    with get_client(sync_client=True) as client:

        def enough() -> list[dict[str, Any]]:
            found = list(client.request("POST", "/events/filter", json=wanted).json()["events"])
            return found if len(found) >= count else []

        return wait_until(enough, f"{count} events {name}")
