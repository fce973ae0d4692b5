"""Read events from the Prefect server."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from prefect.client.orchestration import get_client

from tests.support.wait import wait_until


def events(prefix: str, count: int, since: datetime) -> list[dict[str, Any]]:
    """Wait for `count` events whose names have this prefix, which the server stores asynchronously.

    All tests share the server, so `since` excludes the events of earlier ones.
    """
    wanted = {"filter": {"event": {"prefix": [prefix]}, "occurred": {"since": since.isoformat()}}}
    with get_client(sync_client=True) as client:

        def enough() -> list[dict[str, Any]]:
            found = list(client.request("POST", "/events/filter", json=wanted).json()["events"])
            return found if len(found) >= count else []

        return wait_until(enough, f"{count} events {prefix}")
