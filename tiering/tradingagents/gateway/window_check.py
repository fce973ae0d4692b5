"""Find out why a hot window can match no document."""

from __future__ import annotations

from tiering.policy.gateway import HotWindow
from tiering.tradingagents.gateway.stores.server import UpstreamServer


def window_problem(server: UpstreamServer, window: HotWindow) -> str:
    """Return the cause and its remedy; an empty string if the collection is empty or has a usable time."""
    database, _, name = window.namespace.partition(".")
    namespaces = server.options([window.namespace])
    if window.namespace not in namespaces:
        missing = (
            f"the database {database} has no such collection" if namespaces else f"there is no database {database}"
        )
        namesakes = [other for other in server.options(server.databases()) if other.partition(".")[2] == name]
        if namesakes:
            return f"{missing}, but there is {min(namesakes)}; correct the name in `hot_windows`"
        return f"{missing}; correct the name in `hot_windows`, or remove it"
    time_type = server.unusable_time_type(window)
    if time_type is None:
        return ""
    detail = {"missing": "lacks that field", "string": "has other text"}.get(time_type, f"has the type {time_type}")
    return (
        f"no document has a BSON date or text like 2024-01-31 in `{window.time}` (the first {detail}); "
        "choose another `time` in `hot_windows`"
    )
