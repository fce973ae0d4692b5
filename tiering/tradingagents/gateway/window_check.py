"""Explain why an entry in the policy file's `hot_windows` section can never match a document.

Such an entry is meant to select old documents to move out of MongoDB. A typical cause is a wrong collection name.
"""

from __future__ import annotations

from tiering.policy.gateway import HotWindow
from tiering.tradingagents.gateway.stores.server import UpstreamServer
from tiering.tradingagents.gateway.stores.state import GatewayState

SHIPPED_WINDOWS = tuple(
    f"tradingagents.{name}"
    for name in ("stock_daily_quotes", "etf_daily_quotes", "stock_news", "social_media_messages")
)


def is_not_yet_created(server: UpstreamServer, namespace: str) -> bool:
    """Return whether this is a collection from the default policy that TradingAgents-CN has not created yet.

    Its absence is not a configuration mistake.
    """
    if namespace not in SHIPPED_WINDOWS or GatewayState(server).has_stub({"ns": namespace}):
        return False
    namespaces = server.options([namespace])
    return bool(namespaces) and namespace not in namespaces


def window_problem(server: UpstreamServer, window: HotWindow) -> str:
    """Explain why an entry under `hot_windows` in the policy file can match no document, and how to correct it.

    Return "" if the collection is empty or has a usable time field.
    """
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
