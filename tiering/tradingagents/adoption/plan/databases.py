"""Decide which databases on a MongoDB server belong to TradingAgents-CN, and which database is currently in use.

Since v1.0.1, TradingAgents-CN derives its database's name from its settings, version, user and host. This module
therefore identifies the databases by their contents. A document can exist in several databases, because the
application's migration script copies documents with their `_id` to the new database and leaves the old documents in
place.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import product

from tiering.errors import BadArgument
from tiering.tradingagents.adoption.plan.routes import BARS, DATASET_OF, NEWS, STATE_ROUTES

MAIN_DATABASE = "tradingagents"
"""TradingAgents-CN's default database.

In versions 1.x, it holds price bars, posts and most news, whatever MONGODB_DATABASE is set to.
"""

UNLISTED = "*"
"""A placeholder name for the databases that the MongoDB user is not allowed to list."""

MARKET = frozenset((BARS, NEWS, "social_media_messages"))
STATE = frozenset(route.collection for route in STATE_ROUTES)
ACTIVITY = STATE | {"operation_logs", "scheduler_executions", "paper_orders", "paper_trades"}
"""The collections whose newest documents show which database TradingAgents-CN is currently using.

Its migration script copies these collections, and afterwards it inserts only into those of the new database.
"""

_KNOWN = frozenset((*DATASET_OF, "system_configs", "llm_providers", "model_catalog", "stock_basic_info"))
_DISTINCTIVE = _KNOWN - MARKET - {"users"}


class DatabaseRole(StrEnum):
    """The role of a MongoDB database in the TradingAgents-CN installation that Tiering copies.

    Attributes:
        LIVE: The database has the application's current users.
        SHARED: The database has historical data, but no users.
        FORMER: The database was migrated to the live database. Its historical data is valid, but its user data is
            stale.
        OTHER: The database belongs to another installation, according to the operator's choice.
        UNDECIDED: The database may be the live database, and the operator must decide.
    """

    LIVE = "live"
    SHARED = "shared"
    FORMER = "former"
    OTHER = "other"
    UNDECIDED = "undecided"


_CONVERTED = (DatabaseRole.LIVE, DatabaseRole.SHARED, DatabaseRole.FORMER)
"""The roles of the databases whose documents Tiering converts, in order of precedence for duplicate `_id`s."""


@dataclass(frozen=True, slots=True)
class DatabaseFacts:
    """Facts about a MongoDB database's users and activity, used to decide whether TradingAgents-CN is using it.

    Attributes:
        users: The `_id`s of the database's first users.
        newest_id: The newest ObjectId in the collections listed in `ACTIVITY`, in hexadecimal.
        overlaps: The other databases that were still in use after this database received a document that they lack.
    """

    name: str
    users: frozenset[str] = frozenset()
    newest_id: str = ""
    overlaps: frozenset[str] = frozenset()
    is_readable: bool = True

    def continues(self, earlier: DatabaseFacts) -> bool:
        """Return whether TradingAgents-CN appears to have moved from the database `earlier` to this database.

        A successor shares users with `earlier`, and was used only after the last insert into `earlier`.
        """
        is_later = self.newest_id >= earlier.newest_id and earlier.name not in self.overlaps
        return is_later and not self.users.isdisjoint(earlier.users)


@dataclass(frozen=True, slots=True)
class DatabaseRoles:
    """The role of each TradingAgents-CN database, such as being the current (live) database or a former one.

    Attributes:
        kept: The databases whose documents Tiering saves. No database is ever removed from this list, because a restore
            would then return stale documents.
        newest_ids: The newest ObjectId ever seen in each database's activity collections.
        is_chosen: Whether the operator has named the live database, which stops it from changing automatically.
    """

    roles: Mapping[str, DatabaseRole] = field(default_factory=dict)
    kept: tuple[str, ...] = ()
    newest_ids: Mapping[str, str] = field(default_factory=dict)
    is_chosen: bool = False

    @classmethod
    def of_names(cls, names: Collection[str]) -> DatabaseRoles:
        """Build roles from database names alone, treating every database as SHARED."""
        kept = _main_first(names)
        return cls(dict.fromkeys(kept, DatabaseRole.SHARED), kept)

    @property
    def live(self) -> str:
        """The name of the database that TradingAgents-CN currently uses, or "" if none has users or it is undecided."""
        return next(iter(self.having(DatabaseRole.LIVE)), "")

    def without_ids(self, ids: Collection[str]) -> DatabaseRoles:
        """Replace each of these ObjectIds in `newest_ids` with the greatest ObjectId of the same second."""
        newest_ids = {}
        for name, newest_id in self.newest_ids.items():
            newest_ids[name] = newest_id[:8].ljust(24, "f") if newest_id in ids else newest_id
        return replace(self, newest_ids=newest_ids)

    def having(self, role: DatabaseRole) -> list[str]:
        """List the databases with a role, the most recently used first."""
        names = sorted(name for name in self.roles if self.roles[name] is role)
        return sorted(names, key=lambda name: self.newest_ids.get(name, ""), reverse=True)

    def sources_of(self, collection: str) -> list[str]:
        """List the databases from which a collection is converted, in order of precedence.

        If several databases contain the same `_id`, the document from the first database is used.
        """
        if collection in STATE and self.live:
            return [self.live]
        names = [MAIN_DATABASE] if collection in MARKET else []
        for role in _CONVERTED:
            names += self.having(role)
        return list(dict.fromkeys(names))

    def is_promoted(self, database: str, collection: str, previous: DatabaseRoles) -> bool:
        """Return whether a database now ranks higher as a source of `collection` than it did in `previous`.

        If so, documents that earlier copies skipped in favour of another database must now be converted.
        """
        before = previous.sources_of(collection)
        after = self.sources_of(collection)
        if database not in after:
            return False
        if database not in before:
            return True
        overtaken = set(before[: before.index(database)]) - set(after[: after.index(database)])
        return any(self.roles[name] is not DatabaseRole.SHARED for name in overtaken)

    def has_promotion(self, previous: DatabaseRoles) -> bool:
        """Return whether any already copied database now ranks higher as a source of historical data than before.

        If so, documents that were skipped in favour of another database must now be converted.
        """
        pairs = product(previous.kept, DATASET_OF.keys() - STATE)
        return any(self.is_promoted(database, collection, previous) for database, collection in pairs)

    def is_leftover(self, database: str, collection: str, is_behind_main: Callable[[str, str], bool]) -> bool:
        """Return whether a collection is a stale copy left by TradingAgents-CN's migration between databases.

        Version 3.0 writes everything to one database of any name. Market data therefore counts as stale only if
        `is_behind_main` reports that the main database has the same collection, with documents that are at least as
        new.
        """
        if collection in STATE:
            return self.roles[database] is DatabaseRole.FORMER
        return collection in MARKET - {NEWS} and database != MAIN_DATABASE and is_behind_main(database, collection)

    def question(self) -> str:
        """Return a message about the databases whose role the operator must decide, or "" if there are none."""
        undecided = self.having(DatabaseRole.UNDECIDED)
        if not undecided:
            return ""
        names = ", ".join("a database that the login may not list" if name == UNLISTED else name for name in undecided)
        return f"TradingAgents-CN may be using {names}" + (f" instead of {self.live}" if self.live else "")


CHOICE_HINT = (
    "To select the database that contains the current users, run `tiering adopt copy --live NAME`. See "
    "docs/tradingagents/adopting.md#the-platforms-databases."
)


def base_name(database: str) -> str:
    """Strip the version and instance suffix that TradingAgents-CN appends to a database name, such as `_v1_host`."""
    return re.sub(r"_v\d+(_.*)?$", "", database)


def _is_migration_target(database: str) -> bool:
    """Return whether TradingAgents-CN could have generated this database name from its settings.

    This is false for the name of a copy, such as `tradingagents_bak`.
    """
    return database == f"{MAIN_DATABASE}cn" or database != base_name(database)


def recognize_databases(collections: Mapping[str, Collection[str] | None], named: Collection[str]) -> list[str]:
    """List the databases whose names and collections suggest that they belong to TradingAgents-CN.

    `collections` maps each database to its collection names, or to None if they cannot be read.
    """
    certain = {name for name, listed in collections.items() if len(_DISTINCTIVE.intersection(listed or ())) >= 2}
    bases = {base_name(name) for name in (*certain, *named)}
    recognized = []
    for name, listed in collections.items():
        is_namesake = name == UNLISTED or name.startswith(MAIN_DATABASE) or base_name(name) in bases
        if is_namesake and (listed is None or not _KNOWN.isdisjoint(listed)):
            recognized.append(name)
    return sorted(recognized)


def assign_roles(
    found: Sequence[DatabaseFacts], named: Collection[str], previous: DatabaseRoles, choice: str = ""
) -> DatabaseRoles:
    """Decide which database TradingAgents-CN currently uses, and which role each of the other databases has.

    `named` lists the databases in the connection URL. `choice` is the current database, if the operator selected one.

    Raises:
        BadArgument: The chosen database has no users.
    """
    kept = _main_first({*named, *previous.kept})
    facts = {name: DatabaseFacts(name) for name in kept} | {database.name: database for database in found}
    candidates = [database for database in found if database.users]
    if choice and not (choice in facts and facts[choice].users):
        hint = (
            f"Choose one of the databases with users: {', '.join(database.name for database in candidates) or 'none'}."
        )
        raise BadArgument(
            "follow", choice, "Tiering finds no users of the TradingAgents-CN application in this database", hint
        )

    if choice:
        live = choice
    elif previous.live:
        live = _next_live(facts[previous.live], candidates, previous)
    else:
        live = _first_live(candidates, kept)

    roles = {}
    newest_ids = {}
    for name, database in facts.items():
        roles[name] = _role_of(database, facts.get(live, DatabaseFacts("")), previous, is_kept=name in kept)
        if choice and name != live and DatabaseRole.UNDECIDED in (roles[name], previous.roles.get(name)):
            roles[name] = DatabaseRole.OTHER
        newest_ids[name] = max(database.newest_id, previous.newest_ids.get(name, ""))
    converted = [name for name, role in roles.items() if role in _CONVERTED]
    return DatabaseRoles(roles, _main_first({*kept, *converted}), newest_ids, previous.is_chosen or bool(choice))


def _first_live(candidates: Sequence[DatabaseFacts], kept: Collection[str]) -> str:
    """Guess which database TradingAgents-CN currently uses, when no earlier decision has been recorded.

    The first choice is the database that is the successor of all other candidates. Failing that, choose a database from
    the current or an earlier connection URL, or return "".
    """
    ordered = sorted(candidates, key=lambda database: (database.name == MAIN_DATABASE, database.name not in kept))
    ordered.sort(key=lambda database: database.name not in kept and not _is_migration_target(database.name))
    for database in ordered:
        if all(map(database.continues, candidates)):
            return database.name
    return next((database.name for database in ordered if database.name in kept), "")


def _next_live(live: DatabaseFacts, candidates: Sequence[DatabaseFacts], previous: DatabaseRoles) -> str:
    """Return the database that TradingAgents-CN now uses: `live`, unless exactly one other database has taken over."""
    successors = []
    for database in candidates:
        # A deletion in the live database can make a former one look newer.
        is_stale = previous.roles.get(database.name) is DatabaseRole.FORMER and not _has_inserts(database, previous)
        # Just after a migration both are equal, and its usual source is the main database.
        is_migrated = live.name == MAIN_DATABASE and _is_migration_target(database.name)
        is_ahead = database.newest_id > live.newest_id or is_migrated
        if database.name != live.name and database.continues(live) and is_ahead and not is_stale:
            successors.append(database.name)
    return successors[0] if len(successors) == 1 and not previous.is_chosen else live.name


def _role_of(database: DatabaseFacts, live: DatabaseFacts, previous: DatabaseRoles, *, is_kept: bool) -> DatabaseRole:
    before = previous.roles.get(database.name)
    if database.name == live.name:
        return DatabaseRole.LIVE
    if before is DatabaseRole.OTHER:
        # It may have been an unused copy when the operator chose, to which the platform has moved since.
        has_taken_over = _has_inserts(database, previous) and database.continues(live)
        return DatabaseRole.UNDECIDED if has_taken_over else before
    if before is DatabaseRole.FORMER:
        return DatabaseRole.UNDECIDED if _has_inserts(database, previous) else before
    if database.is_readable and not database.users:
        # A name with a version belongs to one installation, which may not have its first user yet.
        is_another = bool(live.name) and not is_kept and database.name != base_name(database.name)
        return DatabaseRole.UNDECIDED if is_another else DatabaseRole.SHARED
    return DatabaseRole.FORMER if is_kept and live.continues(database) else DatabaseRole.UNDECIDED


def _has_inserts(database: DatabaseFacts, previous: DatabaseRoles) -> bool:
    return database.newest_id > previous.newest_ids.get(database.name, "")


def _main_first(names: Collection[str]) -> tuple[str, ...]:
    return (MAIN_DATABASE, *sorted(set(names) - {MAIN_DATABASE}))
