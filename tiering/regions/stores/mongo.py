"""The members of a replica set that stand in one region: which is ahead, keeping them from writes, letting them lead.

They are the hosts that the region's URL names. Each is asked by itself: left alone, the driver would go to the primary,
wherever that is.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit, urlunsplit

from pydantic import SecretStr
from pymongo.errors import OperationFailure

from tiering import errors
from tiering.stores.mongo.errors import mapped
from tiering.stores.mongo.server.connection import MongoServer, position_of
from tiering.stores.mongo.server.entries import Position

CONNECT_SECONDS = 2.0
"""The driver asks a server that refuses connections again for so long, and a failover looks at a lost region thrice."""

ANSWER_SECONDS = 10
"""A member that hangs must not keep the guard from its lease."""

ELECTIONS, AGAIN_SECONDS = 120, 0.25
FENCE_SECONDS = 365 * 86_400
VOTERS_MAX = 7  # MongoDB's own limit
RIGHTS = frozenset({"replSetConfigure", "replSetGetConfig", "replSetStateChange"})
_NOT_SECONDARY, _NOT_ELECTED = 95, 125


@dataclass(frozen=True, slots=True)
class Member:
    """One server, and its answer to `hello`. `url` leads to it alone."""

    url: SecretStr
    server: MongoServer
    hello: Mapping[str, Any]

    @property
    def is_primary(self) -> bool:
        """Tell whether it takes writes."""
        return bool(self.hello.get("isWritablePrimary"))

    @property
    def reached(self) -> Position:
        """Return how far it has carried out the oplog."""
        written = self.hello.get("lastWrite")
        return position_of(written["opTime"]["ts"]) if written else Position(0, 0)

    def command(self, name: str, value: object = 1, *, unless: int = 0, **options: Any) -> dict[str, Any]:
        """Run a command of administrators; `unless` is the code of a refusal that does no harm."""
        with mapped(name, f"{self.server.name} at {self.hello.get('me')}"):
            try:
                return self.server.client.admin.command(name, value, **options)
            except OperationFailure as exc:
                if exc.code != unless:
                    raise
                return {}


class RegionMembers:
    """The servers that a URL names; also their `Fence`. Reaches nothing until asked."""

    def __init__(self, url: SecretStr, name: str) -> None:
        self.name, self._url = name, url
        self._servers: dict[SecretStr, MongoServer] = {}

    def close(self) -> None:
        """Close the connections; it may be used again."""
        while self._servers:
            self._servers.popitem()[1].close()

    def foremost(self) -> Member:
        """Return the primary if it is here, else the member that has most.

        Raises:
            TieringError: none answers.
        """
        return _foremost(self._answering())

    def has_others(self, member: Member) -> bool:
        """Tell whether a member's set goes beyond this region."""
        everyone = [*member.hello.get("hosts", ()), *member.hello.get("passives", ())]
        return self._url.get_secret_value().startswith("mongodb:") and len(everyone) > len(direct_urls(self._url))

    def shut(self) -> None:
        """Let no member here be the primary, until `lift` or its next start. A set that is only here is left alone."""
        members = self._answering()
        # The primary last: else one beside it would be elected.
        for member in sorted(filter(self.has_others, members), key=lambda member: member.is_primary):
            if member.is_primary:
                member.command("replSetStepDown", FENCE_SECONDS, secondaryCatchUpPeriodSecs=0, force=True)
            elif not member.hello.get("passive"):
                member.command("replSetFreeze", FENCE_SECONDS)

    def lift(self, confirm: Callable[[], None] = lambda: None) -> None:
        """Let them be elected again. A member that is down forgets its fence, and who has no right laid none."""
        with suppress(errors.StoreUnavailable, errors.AccessDenied):
            for member in filter(self.has_others, self._answering()):
                confirm()
                member.command("replSetFreeze", 0, unless=_NOT_SECONDARY)

    def take_over(self) -> None:
        """Give all votes to the members here, and wait until one is elected. The others must be fenced, or lost.

        Raises:
            StoreUnavailable: none was; call again.
        """
        for _ in range(ELECTIONS):
            members = self._answering()
            first = _foremost(members)
            if first.is_primary:
                return
            before = first.command("replSetGetConfig")["config"]
            voters = [str(member.hello["me"]) for member in members if member.hello.get("secondary")]
            if voters and (after := with_voters(before, voters)) != before:
                first.command("replSetReconfig", after, force=True)
            self.lift()
            first.command("replSetStepUp", unless=_NOT_ELECTED)
            time.sleep(AGAIN_SECONDS)
        hint = "`rs.status()` there says why; then run this again."
        raise errors.StoreUnavailable("promote", self.name, "no member was elected", hint)

    def _answering(self) -> list[Member]:
        urls = direct_urls(self._url)
        with ThreadPoolExecutor(len(urls), "members") as pool:
            asked = [pool.submit(self._ask, url) for url in urls]
        return [answer.result() for answer in asked if not answer.exception()] or [asked[0].result()]

    def _ask(self, url: SecretStr) -> Member:
        server = self._servers.setdefault(url, MongoServer(url, self.name, CONNECT_SECONDS, ANSWER_SECONDS))
        with mapped("look at", self.name):
            return Member(url, server, server.client.admin.command("hello"))


def direct_urls(url: SecretStr) -> list[SecretStr]:
    """Make a URL for each host that one names. One that looks its hosts up in DNS stays as it is."""
    parts = urlsplit(url.get_secret_value())
    if parts.scheme != "mongodb":
        return [SecretStr(url.get_secret_value())]
    login, at, hosts = parts.netloc.rpartition("@")
    kept = [
        option for option in parts.query.split("&") if option and not option.lower().startswith("directconnection=")
    ]
    parts = parts._replace(path=parts.path or "/", query="&".join([*kept, "directConnection=true"]))
    return [SecretStr(urlunsplit(parts._replace(netloc=login + at + host))) for host in hosts.split(",")]


def with_voters(config: Mapping[str, Any], voters: Sequence[str]) -> dict[str, Any]:
    """Change a set's configuration so that only these members vote and are elected. Arbiters must vote, and go."""
    chosen, follows = {"votes": 1, "priority": 1, "hidden": False}, {"votes": 0, "priority": 0}
    members = [
        member | (chosen if member["host"] in voters[:VOTERS_MAX] else follows)
        for member in config["members"]
        if not member.get("arbiterOnly")
    ]
    return {**config, "members": members}


def why_not_elected(member: Member) -> str:
    """Say what would keep us from making a member the primary; empty if nothing."""
    login = member.command("connectionStatus", showPrivileges=True)["authInfo"]
    actions = {action for right in login.get("authenticatedUserPrivileges", ()) for action in right["actions"]}
    if login["authenticatedUsers"] and not actions >= RIGHTS:
        return f"{login['authenticatedUsers'][0]['user']} may not promote it: grant the role clusterManager"
    return ""


def _foremost(members: Sequence[Member]) -> Member:
    return max(members, key=lambda member: (member.is_primary, bool(member.hello.get("secondary")), member.reached))
