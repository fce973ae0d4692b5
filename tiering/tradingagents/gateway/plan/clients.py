"""Detect applications that connect directly to MongoDB instead of through the gateway.

The output of `$currentOp` is used to distinguish applications from an administrator's tools.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from tiering.tradingagents.gateway.plan.stubs import Document

BYPASS_HINT = "Connect the application to the gateway. See docs/runbooks/alerts.md#gatewaybypassed."

_SERVERS = ("NetworkInterface", "MongoDB Internal Client")
_TOOL = re.compile(r"mongo|robo ?3t|studio ?3t|navicat|datagrip|dbeaver|nosqlbooster|pbm", re.IGNORECASE)
"""Matches the application names of administration tools, such as mongosh, mongodump and MongoDB Compass."""
_PLATFORM_DRIVER = re.compile(r"PyMongo.*\|(Motor|async)")
"""Matches the driver name of TradingAgents-CN's backend.

The backend sets no application name, but always keeps an asynchronous client open.
"""


def direct_hosts(operations: Iterable[Document], gateway_ids: Collection[int]) -> list[str]:
    """List the hosts of clients that connect directly to MongoDB, except Tiering's processes and replicas."""
    return _hosts_of(op for op in operations if _is_client(op) and op.get("connectionId") not in gateway_ids)


def bypassing_hosts(operations: Iterable[Document], gateway_ids: Collection[int]) -> list[str]:
    """List the hosts from which the application connects directly to MongoDB, bypassing the gateway.

    A client that is neither a known tool nor the TradingAgents-CN backend is listed only while no application uses the
    gateway. Otherwise it is assumed to be an administrator's script.
    """
    applications = [op for op in operations if _is_client(op) and not _TOOL.match(op.get("appName", ""))]
    direct = [op for op in applications if op.get("connectionId") not in gateway_ids]
    if len(direct) < len(applications):
        direct = [op for op in direct if _PLATFORM_DRIVER.match(_driver_of(op)) and not op.get("appName")]
    return _hosts_of(direct)


def _is_client(operation: Document) -> bool:
    if operation["type"] != "op" or "clientMetadata" not in operation or "client" not in operation:
        return False
    return not operation.get("appName", "").startswith("tiering") and not _driver_of(operation).startswith(_SERVERS)


def _driver_of(operation: Document) -> str:
    return str(operation["clientMetadata"]["driver"]["name"])


def _hosts_of(operations: Iterable[Document]) -> list[str]:
    return sorted({operation["client"].rpartition(":")[0] for operation in operations})
