"""Inspect the members of a MongoDB replica set that are in one region, block their writes, and promote them.

A region's members are the hosts listed in that region's MongoDB URL. This module connects directly to each member,
because the driver would otherwise send commands to the primary, which may be in another region.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, timedelta
from typing import Any
from urllib.parse import urlsplit, urlunsplit

from pydantic import SecretStr
from pymongo.errors import OperationFailure

from tiering import errors
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server.connection import MongoServer, to_oplog_position
from tiering.stores.mongo.server.position import OplogPosition

CONNECT_SECONDS = 2.0
"""The timeout for connecting to a MongoDB member.

It is short because the driver retries a refused connection for this long, and a failover inspects the lost region three
times.
"""

TIMEOUT_SECONDS = 10
"""The timeout for a member's response, so that a hanging member cannot hold up the guard's lease renewal."""

ELECTIONS = 120
RETRY_SECONDS = 0.25
FENCE_SECONDS = 365 * 86_400
VOTERS_MAX = 7  # MongoDB's own limit
RIGHTS = frozenset({"replSetConfigure", "replSetGetConfig", "replSetStateChange"})
_NOT_SECONDARY = 95
_NOT_ELECTED = 125


@dataclass(frozen=True, slots=True)
class ReplicaSetMember:
    """One MongoDB replica set member and its response to `hello`. `url` connects directly to this member."""

    url: SecretStr
    server: MongoServer
    hello: Mapping[str, Any]

    @property
    def is_primary(self) -> bool:
        """Whether this member is the primary, and so accepts writes."""
        return bool(self.hello.get("isWritablePrimary"))

    @property
    def applied_position(self) -> OplogPosition:
        """The position of the last oplog entry that it has applied."""
        last_write = self.hello.get("lastWrite")
        return to_oplog_position(last_write["opTime"]["ts"]) if last_write else OplogPosition(0, 0)

    @property
    def uptime(self) -> timedelta:
        """How long its process has been running. The process ID contains the start time, and needs no privilege."""
        if "topologyVersion" not in self.hello:
            return timedelta.max
        started_at = self.hello["topologyVersion"]["processId"].generation_time
        return timedelta(seconds=self.hello["localTime"].replace(tzinfo=UTC).timestamp() - started_at.timestamp())

    def command(self, name: str, value: object = 1, *, unless: int = 0, **options: Any) -> dict[str, Any]:
        """Run an admin command. The error code `unless` is ignored."""
        with map_errors(name, f"{self.server.name} at {self.hello.get('me')}"):
            try:
                return dict(self.server.client.admin.command(name, value, **options))
            except OperationFailure as exc:
                if exc.code != unless:
                    raise
                return {}


class RegionMembers:
    """The replica set members listed in one region's URL. Implements `WriteFence`, and connects on first use."""

    def __init__(self, url: SecretStr, name: str) -> None:
        self.name = name
        self._url = url
        self._servers: dict[SecretStr, MongoServer] = {}

    def close(self) -> None:
        """Close the connections; the object stays usable."""
        while self._servers:
            self._servers.popitem()[1].close()

    def most_advanced(self) -> ReplicaSetMember:
        """Return the primary if it is in this region, otherwise the member that is furthest ahead.

        Raises:
            TieringError: no member is reachable.
        """
        return _most_advanced_member(self._reachable_members())

    def has_remote_members(self, member: ReplicaSetMember) -> bool:
        """Return whether a member's replica set extends beyond this region."""
        hosts = [*member.hello.get("hosts", ()), *member.hello.get("passives", ())]
        return self._url.get_secret_value().startswith("mongodb:") and len(hosts) > len(direct_urls(self._url))

    def fencing_obstacle(self) -> str | None:
        """Return why the configured MongoDB user could not block writes on the members, or None if it could."""
        return denial_reason(self.most_advanced(), {"replSetStateChange"}, "fence it: grant the role clusterManager")

    def weakness(self) -> str | None:
        """Return None, because no client can write to a replica set without a primary."""
        return None

    def is_blocking(self) -> bool:
        """Return whether the region has electable members but no primary, as after `block_writes`."""
        members = list(filter(self.has_remote_members, self._reachable_members()))
        is_electable = any(member.hello.get("secondary") and not member.hello.get("passive") for member in members)
        return is_electable and not any(member.hello.get("primary") for member in members)

    def is_open(self) -> bool:
        """Return whether a member is the primary, which happens when it restarts after `block_writes`."""
        return any(member.is_primary and self.has_remote_members(member) for member in self._reachable_members())

    def has_started_within(self, period: timedelta) -> bool:
        """Return whether every reachable member was started less than `period` ago."""
        return all(member.uptime < period for member in self._reachable_members())

    def block_writes(self) -> None:
        """Block writes in this region by stepping down the primary and freezing the other members.

        This lasts until `allow_writes` is called or the member restarts. A replica set that has no members in other
        regions is left unchanged.
        """
        members = self._reachable_members()
        # The primary goes last, or another member in this region would be elected.
        for member in sorted(filter(self.has_remote_members, members), key=lambda member: member.is_primary):
            if member.is_primary:
                member.command("replSetStepDown", FENCE_SECONDS, secondaryCatchUpPeriodSecs=0, force=True)
            elif not member.hello.get("passive"):
                member.command("replSetFreeze", FENCE_SECONDS)

    def allow_writes(self, confirm: Callable[[], None] = lambda: None) -> None:
        """Make the members electable again."""
        # Neither error leaves a fence: a member that is down loses it on restart, and a user without the privilege
        # cannot have set one.
        with suppress(errors.StoreUnavailable, errors.AccessDenied):
            for member in filter(self.has_remote_members, self._reachable_members()):
                confirm()
                member.command("replSetFreeze", 0, unless=_NOT_SECONDARY)

    def take_over(self) -> None:
        """Make a member in this region the primary, by giving all votes to this region's members.

        The members in other regions must be down, or already blocked from accepting writes.

        Raises:
            StoreUnavailable: No member was elected. Call this method again.
        """
        for _ in range(ELECTIONS):
            members = self._reachable_members()
            candidate = _most_advanced_member(members)
            if candidate.is_primary:
                return
            config = candidate.command("replSetGetConfig")["config"]
            voters = [str(member.hello["me"]) for member in members if member.hello.get("secondary")]
            if voters and (new_config := with_voters(config, voters)) != config:
                # Without `force`, only a primary accepts a new configuration, and this region has none.
                candidate.command("replSetReconfig", new_config, force=True)

            # This region's guard may have frozen the members, and a frozen member cannot be elected.
            self.allow_writes()
            candidate.command("replSetStepUp", unless=_NOT_ELECTED)
            time.sleep(RETRY_SECONDS)
        hint = "Check `rs.status()` in that region, then run this again."
        raise errors.StoreUnavailable("promote", self.name, "no member was elected as the MongoDB primary", hint)

    def _reachable_members(self) -> list[ReplicaSetMember]:
        urls = direct_urls(self._url)
        with ThreadPoolExecutor(len(urls), "members") as pool:
            hellos = [pool.submit(self._hello, url) for url in urls]

        # If no member has responded, `result` raises the first member's error.
        return [hello.result() for hello in hellos if not hello.exception()] or [hellos[0].result()]

    def _hello(self, url: SecretStr) -> ReplicaSetMember:
        server = self._servers.setdefault(url, MongoServer(url, self.name, CONNECT_SECONDS, TIMEOUT_SECONDS))
        with map_errors("inspect", self.name):
            return ReplicaSetMember(url, server, server.client.admin.command("hello"))


def direct_urls(url: SecretStr) -> list[SecretStr]:
    """Return a direct-connection URL for each host of a URL. A `mongodb+srv` URL is returned unchanged."""
    parts = urlsplit(url.get_secret_value())
    if parts.scheme != "mongodb":
        return [SecretStr(url.get_secret_value())]
    login, at, hosts = parts.netloc.rpartition("@")
    options = [
        option for option in parts.query.split("&") if option and not option.lower().startswith("directconnection=")
    ]
    parts = parts._replace(path=parts.path or "/", query="&".join([*options, "directConnection=true"]))
    return [SecretStr(urlunsplit(parts._replace(netloc=login + at + host))) for host in hosts.split(",")]


def with_voters(config: Mapping[str, Any], voters: Sequence[str]) -> dict[str, Any]:
    """Return a configuration in which only `voters` vote and are electable. Arbiters must vote, so they are removed."""
    voter = {"votes": 1, "priority": 1, "hidden": False}
    non_voter = {"votes": 0, "priority": 0}
    members = [
        member | (voter if member["host"] in voters[:VOTERS_MAX] else non_voter)
        for member in config["members"]
        if not member.get("arbiterOnly")
    ]
    return {**config, "members": members}


def election_obstacle(member: ReplicaSetMember) -> str | None:
    """Return why the configured user cannot promote a member; None if it can."""
    return denial_reason(member, RIGHTS, "promote it: grant the role clusterManager")


def denial_reason(member: ReplicaSetMember, privileges: Collection[str], purpose: str) -> str | None:
    """Return a message if the configured user lacks one of these privilege actions; otherwise None."""
    login = member.command("connectionStatus", showPrivileges=True)["authInfo"]
    actions = {action for right in login.get("authenticatedUserPrivileges", ()) for action in right["actions"]}

    # Without a login, the server is taken to run without access control.
    if login["authenticatedUsers"] and not actions.issuperset(privileges):
        return f"{login['authenticatedUsers'][0]['user']} may not {purpose}"
    return None


def _most_advanced_member(members: Sequence[ReplicaSetMember]) -> ReplicaSetMember:
    return max(
        members, key=lambda member: (member.is_primary, bool(member.hello.get("secondary")), member.applied_position)
    )
