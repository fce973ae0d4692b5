"""Find and report the MongoDB databases that TradingAgents-CN uses, before they are copied or compared.

The rules for recognising the databases are in plan/databases.py.
"""

from __future__ import annotations

from dataclasses import dataclass

from tiering.stores.opening import Stores
from tiering.tradingagents.adoption.plan.databases import DatabaseRole, DatabaseRoles
from tiering.tradingagents.adoption.stores import ledger
from tiering.tradingagents.adoption.stores.mongo import PlatformServer
from tiering.upgrade.readers.trading_platform import list_adopted_databases


@dataclass(frozen=True, slots=True)
class DatabaseReport:
    """The status of one TradingAgents-CN database, as reported to the operator.

    `kept` says whether Tiering saves unchanged copies of its documents. `leftovers` lists the stale collections that
    remain from when TradingAgents-CN migrated itself to another database.
    """

    database: str
    role: DatabaseRole
    kept: bool
    leftovers: list[str]


def discover_databases(
    stores: Stores, platform: PlatformServer, choice: str = "", *, is_replaced: bool = False
) -> DatabaseRoles:
    """Find out which databases TradingAgents-CN now uses, and store the result in `platform.roles`.

    Return the roles that were recorded before. The caller records the new roles only after a successful copy, so that a
    failed or killed copy changes nothing.
    """
    previous = ledger.read_roles(stores)
    if previous is None:
        marks = ledger.read_progress(stores, platform.address).marks
        previous = DatabaseRoles.of_names(list_adopted_databases(marks))
    platform.discover(previous, choice)
    if is_replaced and next(platform.read("users", {"_id": 1}), None) is None:
        # The server was restored to a time before its live database existed.
        platform.discover(DatabaseRoles.of_names(previous.kept))
    return previous


def report_databases(platform: PlatformServer) -> list[DatabaseReport]:
    """Describe each TradingAgents-CN database that `discover_databases` found, for display to the operator."""
    roles = platform.roles
    leftovers = [s for s in platform.collections() if roles.is_leftover(s.database, s.name, platform.is_behind_main)]
    reports = []
    for name, role in sorted(roles.roles.items()):
        collections = [stats.name for stats in leftovers if stats.database == name]
        reports.append(DatabaseReport(name, role, name in roles.kept, collections))
    return reports


def undecided_databases(stores: Stores) -> list[str]:
    """List the databases that TradingAgents-CN may be using, and about which the operator must decide.

    The list reflects the roles that the last copy recorded.
    """
    return (ledger.read_roles(stores) or DatabaseRoles()).having(DatabaseRole.UNDECIDED)
