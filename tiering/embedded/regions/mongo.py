"""Run the MongoDB server of a simulated second region, as a member of the primary region's replica set.

This member has priority 0 and no vote. It does not count towards the majority, so the primary keeps accepting writes
even if the member or the network fails. The replica set's configuration gives the primary's address as a port of the
proxy that simulates the network between the regions, so the oplog is fetched through that proxy.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, override

from bson import Timestamp
from pymongo.errors import PyMongoError

from tiering.embedded.mongo import Client, EmbeddedMongo, is_outside_set, read_config, voter_with_host
from tiering.embedded.regions.link import RegionLink
from tiering.embedded.state import StackState

SETTINGS = {
    # An initial sync begins after two heartbeats, and a lifted fence ends with the election timeout.
    "heartbeatIntervalMillis": 500,
    "electionTimeoutMillis": 2000,
    # A new primary would wait for the other member's heartbeat, which a cut link does not deliver.
    "catchUpTimeoutMillis": 0,
}
_ZERO_OPTIME = Timestamp(0, 0)
"""The optime of a member whose initial sync has not ended."""


class MongoMember(EmbeddedMongo):
    """A MongoDB secondary in a simulated second region, which gets its data by an initial sync.

    Once promoted, it behaves like `EmbeddedMongo`.

    Args:
        state: The saved state of this region's embedded servers.
        primary: The MongoDB server whose replica set this secondary joins.
        link: The simulated network link to the primary.
    """

    def __init__(self, state: StackState, primary: EmbeddedMongo, link: RegionLink) -> None:
        super().__init__(state)
        self._primary = primary
        self._link = link

    def is_foreign(self) -> bool:
        """Return whether the data directory belongs to another replica set, which shows in a different key file."""
        if not (self._directory / "data").exists():
            return False
        return not self.key_file.exists() or self.key_file.read_text() != self._primary.key_file.read_text()

    def is_stale(self) -> bool:
        """Return whether this member cannot catch up, because the primary's oplog starts after its newest entry."""
        if self._primary.is_listening():
            with (
                suppress(PyMongoError),
                self.connect_as_member() as member,
                self._primary.connect_as_member() as primary,
            ):
                hello = member.admin.command("hello")
                oldest_entry = primary.local["oplog.rs"].find_one({}, {"ts": 1}, sort=[("$natural", 1)])
                if oldest_entry and hello.get("passive") and "lastWrite" in hello:
                    return bool(_ZERO_OPTIME < hello["lastWrite"]["opTime"]["ts"] < oldest_entry["ts"])
        return False

    def move_aside(self) -> Path:
        """Rename the stopped MongoDB server's data directory, and return the new path.

        At its next start, the server copies all data from the primary again (an initial sync).
        """
        paths = (self._directory.with_name(f"{self.name}.before-sync-{number}") for number in itertools.count(1))
        return self._directory.rename(next(path for path in paths if not path.exists()))

    @override
    def apply_password(self, notify_clients: Callable[[], None]) -> None:
        """Change the password if this member is the primary. A secondary receives it through replication."""
        with self.connect_as_member() as client:
            if client.admin.command("hello")["isWritablePrimary"]:
                super().apply_password(notify_clients)

    @override
    def _choose_key(self) -> str:
        return self._primary.key_file.read_text()

    @override
    def _advance_setup(self, client: Client, hello: dict[str, Any]) -> bool:
        """Take the next step in joining the replica set, and return whether this member is ready.

        It is ready once it is a secondary with the current configuration. That configuration is not required while the
        primary is unreachable.
        """
        if "setName" in hello and not hello.get("passive"):
            return super()._advance_setup(client, hello)
        if not self._primary.is_listening():
            return bool(hello.get("secondary"))
        if "setName" not in hello and not is_outside_set(client):
            return False  # it is loading its configuration, and may turn out to have been promoted
        is_current = self._join_replica_set() == hello.get("setVersion") or self._link.is_cut
        return is_current and (bool(hello.get("secondary")) or self.is_stale())

    def _join_replica_set(self) -> int | None:
        """Ensure that the primary's replica set configuration lists both members' current addresses.

        Return the configuration's version if it already did, and otherwise None.
        """
        with self._primary.connect_as_member() as client:
            config = read_config(client)
            if config is None:
                return None
            primary = voter_with_host(config, f"127.0.0.1:{self._link.port('mongo')}")
            members = [primary, {"_id": 1 - primary["_id"], "host": self.host, "votes": 0, "priority": 0}]
            if _addresses(members) == _addresses(config["members"]):
                return int(config["version"])
            # Forced, because the primary may be fenced. The one voter stays the same, so no write is at risk.
            new_config = config | {"members": members, "settings": config["settings"] | SETTINGS}
            client.admin.command("replSetReconfig", new_config, force=True)
        return None


def _addresses(members: list[dict[str, Any]]) -> dict[int, str]:
    return {member["_id"]: member["host"] for member in members}
