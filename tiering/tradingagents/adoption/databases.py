"""Discover the platform's databases before a pass, and report them. plan/databases.py has the rules."""

from __future__ import annotations

from dataclasses import dataclass

from tiering.stores.opening import Stores
from tiering.tradingagents.adoption.plan.databases import DatabaseRole, DatabaseRoles
from tiering.tradingagents.adoption.stores import ledger
from tiering.tradingagents.adoption.stores.mongo import PlatformServer


@dataclass(frozen=True, slots=True)
class DatabaseReport:
    """A database's role, whether its originals are kept, and the collections that the migration has left in it."""

    database: str
    role: DatabaseRole
    kept: bool
    leftovers: list[str]


def discover_databases(
    stores: Stores, platform: PlatformServer, choice: str = "", *, is_replaced: bool = False
) -> DatabaseRoles:
    """Give the platform its present databases, and return those of the last pass.

    The caller records the new roles after its pass, so that a refused or killed pass changes none.
    """
    previous = ledger.read_roles(stores)
    if previous is None:
        marks = ledger.read_progress(stores, platform.address).marks  # of a release before 0.7
        previous = DatabaseRoles.of_names(set[str]().union(*marks.values()))
    platform.discover(previous, choice)
    if is_replaced and next(platform.read("users", {"_id": 1}), None) is None:
        # The server was restored to a time before its live database existed.
        platform.discover(DatabaseRoles.of_names(previous.kept))
    return previous


def report_databases(platform: PlatformServer) -> list[DatabaseReport]:
    """Describe the databases that were last discovered."""
    roles = platform.roles
    leftovers = [stats for stats in platform.collections() if roles.is_leftover(stats.database, stats.name)]
    reports = []
    for name, role in sorted(roles.roles.items()):
        collections = [stats.name for stats in leftovers if stats.database == name]
        reports.append(DatabaseReport(name, role, name in roles.kept, collections))
    return reports


def undecided_databases(stores: Stores) -> list[str]:
    """List the databases that wait for the operator's choice, as of the last pass."""
    return (ledger.read_roles(stores) or DatabaseRoles()).having(DatabaseRole.UNDECIDED)
