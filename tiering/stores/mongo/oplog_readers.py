"""Measure how far the readers of an oplog are behind: the replica set's members and Tiering's archiver.

MongoDB has no replication slots. The oplog is capped, and overwrites entries whether or not they have been read.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

import pymongo
from bson import Timestamp
from bson.codec_options import CodecOptions
from pymongo import MongoClient, WriteConcern
from pymongo.errors import OperationFailure, PyMongoError, WTimeoutError

from tiering.stores.mongo.server.connection import RECOVERY_DATABASE

ARCHIVER_COLLECTION = "archiver"
_CODEC: CodecOptions[dict[str, Any]] = CodecOptions(tz_aware=True)
_RECORD_SECONDS = 1.0
_ACKNOWLEDGE_MS = 10_000
_HEARTBEAT = timedelta(seconds=2)


@dataclass(frozen=True, slots=True)
class OplogReader:
    """A reader of the oplog, which is a replica set member or Tiering's archiver, and its progress.

    Attributes:
        position: the timestamp of the last oplog entry that the reader has received.
        lag_seconds: the replication lag. Set only for a secondary that is not deliberately delayed.
    """

    name: str
    position: Timestamp
    hint: str
    lag_seconds: float = 0.0
    is_unreachable: bool = False


@dataclass(frozen=True, slots=True)
class OplogWindow:
    """The range of entries in the primary's oplog, and the oplog's limits.

    The oplog grows beyond `capacity_bytes` if that is needed to keep the last `retention_seconds` of entries.
    """

    oldest: Timestamp
    newest: Timestamp
    capacity_bytes: int
    retention_seconds: float


def record_archiver_position(client: MongoClient[Any], seconds: int, increment: int) -> None:
    """Save how far the archiver has read the oplog, so that bulk writes can wait for it when it falls behind.

    Errors are ignored, so that archiving continues if the server does not accept writes.
    """
    positions = client[RECOVERY_DATABASE].get_collection(ARCHIVER_COLLECTION, write_concern=WriteConcern(1))
    with suppress(PyMongoError), pymongo.timeout(_RECORD_SECONDS):
        positions.replace_one({"_id": "position"}, {"ts": Timestamp(seconds, increment)}, upsert=True)


def list_readers(client: MongoClient[Any]) -> list[OplogReader]:
    """List the members and the archiver that read the oplog, with their positions. Needs `clusterMonitor`."""
    status = client.admin.command("replSetGetStatus", codec_options=_CODEC)
    configs = {member["_id"]: member for member in client.admin.command("replSetGetConfig")["config"]["members"]}
    primary = next(member for member in status["members"] if member.get("self"))
    started_at = status["date"] - timedelta(seconds=primary["uptime"])
    readers = []
    for member in status["members"]:
        config = configs.get(member["_id"])
        if member is primary or not config or config.get("arbiterOnly"):
            continue
        name = member["name"]
        if not member["health"] or not member["optime"]["ts"].time:
            if member["stateStr"] != "STARTUP2":  # an initial sync keeps its own copy of the oplog
                readers.append(_unreachable_reader(member, started_at))
        elif config.get("secondaryDelaySecs") or config.get("slaveDelay"):
            readers.append(
                OplogReader(
                    f"the delayed member {name}", member["optime"]["ts"], "Wait until that member's delay has passed"
                )
            )
        else:
            position = member["optime"]["ts"]
            seconds = primary["optime"]["ts"].time - position.time if member["stateStr"] == "SECONDARY" else 0
            readers.append(OplogReader(f"the member {name}", position, "Check that member with `rs.status()`", seconds))
    with suppress(OperationFailure):  # a user that cannot read this database does not archive either
        if archiver := client[RECOVERY_DATABASE][ARCHIVER_COLLECTION].find_one():
            hint = (
                f"Start the archiver with `tiering up`, or drop {RECOVERY_DATABASE}.{ARCHIVER_COLLECTION} if you no "
                "longer use the archiver"
            )
            readers.append(OplogReader("the oplog archiver", archiver["ts"], hint))
    return readers


def _unreachable_reader(member: dict[str, Any], primary_started_at: datetime) -> OplogReader:
    """Build the `OplogReader` for an unreachable member, estimating its position.

    The estimate is the member's last known write, or else the last time at which it could have replicated.
    """
    times = (member.get(field) for field in ("lastDurableWallTime", "lastHeartbeatRecv"))
    at = next((at for at in times if at and at.timestamp() > 0), primary_started_at - _HEARTBEAT)
    hint = f'Start that member, or run `rs.remove("{member["name"]}")` if it is permanently gone'
    return OplogReader(f"the unreachable member {member['name']}", Timestamp(at, 0), hint, is_unreachable=True)


def read_window(client: MongoClient[Any]) -> OplogWindow:
    """Read the oplog's bounds. Needs the role `clusterMonitor`."""
    oplog = client.local["oplog.rs"]
    oldest, newest = (next(oplog.find({}, ["ts"], sort=[("$natural", order)], limit=1))["ts"] for order in (1, -1))
    status = client.admin.command("serverStatus", metrics=0, wiredTiger=0, locks=0, tcmalloc=0)
    hours = status.get("oplogTruncation", {}).get("oplogMinRetentionHours", 0)
    return OplogWindow(oldest, newest, int(client.local.command("collStats", oplog.name)["maxSize"]), 3600 * hours)


def find_unacknowledged(client: MongoClient[Any], collection: str) -> str | None:
    """Wait for all visible members to catch up. Return None if they do, or a description of the lagging member.

    This needs only the role `readWrite`.
    """
    hello = client.admin.command("hello")
    members = [*hello.get("hosts", ()), *hello.get("passives", ())]
    database = client.get_default_database(write_concern=WriteConcern(len(members) or 1, _ACKNOWLEDGE_MS))
    try:
        # A write that matches nothing still waits until the members have every earlier one.
        database[collection].update_many({"_id": {"$in": []}}, {"$unset": {"unused": True}})
    except WTimeoutError:
        servers = client.topology_description.server_descriptions()
        written_at = {f"{host}:{port}": server.last_write_date or 0 for (host, port), server in servers.items()}
        if all(member in written_at for member in members):
            return f"the member {min(members, key=written_at.__getitem__)}"
        return f"one of the members {', '.join(members)}"
    return None


class OplogMeter:
    """Measures the size of the oplog entries after a position, reusing the previous measurement.

    As long as the position only advances, each entry is read at most twice.
    """

    def __init__(self) -> None:
        self._begin = Timestamp(0, 0)
        self._end = Timestamp(0, 0)
        self._size_bytes = 0

    def measure(self, client: MongoClient[Any], position: Timestamp, window: OplogWindow) -> int:
        """Return the size of the entries after `position`."""
        if window.oldest <= self._begin <= position <= self._end <= window.newest:
            added_bytes = _sum_entries(client, self._end, window.newest)
            self._size_bytes += added_bytes - _sum_entries(client, self._begin, position)
        else:
            self._size_bytes = _sum_entries(client, position, window.newest)
        self._begin = position
        self._end = window.newest
        return self._size_bytes


def _sum_entries(client: MongoClient[Any], after: Timestamp, through: Timestamp) -> int:
    if after >= through:
        return 0
    pipeline: list[dict[str, Any]] = [
        {"$match": {"ts": {"$gt": after, "$lte": through}}},
        {"$group": {"_id": None, "bytes": {"$sum": {"$bsonSize": "$$ROOT"}}}},
    ]
    return sum(int(group["bytes"]) for group in client.local["oplog.rs"].aggregate(pipeline))
