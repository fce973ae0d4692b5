"""Let one MongoDB follow another by its oplog, until it is promoted: for servers that have no replica sets.

The copy itself says how far it is, in `tiering_recovery.follower`: `copying`, `following`, or `promoted`, which ends
the following for good. Unique indexes and views are made when it is promoted: while a log is carried out in pieces,
documents may break an index that in the end they keep.

Does not: decide that it is promoted; `failover.py` does.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator

from tiering.errors import AccessDenied, CorruptCopy, HeldError, TransientError
from tiering.stores.mongo.errors import mapped
from tiering.stores.mongo.server import dump
from tiering.stores.mongo.server.connection import RECOVERY, MongoServer, Shape, split_namespace
from tiering.stores.mongo.server.entries import Position
from tiering.stores.mongo.server.layout import shapes_from_json, shapes_to_json
from tiering.stores.mongo.server.members import RegionMembers
from tiering.stores.mongo.server.oplog import Following
from tiering.stores.mongo.server.replay import Replay

COPYING, FOLLOWING, PROMOTED = "copying", "following", "promoted"
TAKE_SECONDS = 0.2
AGAIN_SECONDS = 1.0
_CURRENT = {"_id": "current"}


class MongoFollower:
    """Copies a server, then carries out what it logs.

    Args:
        source: the server that takes writes.
        target: the copy; whatever is on it is replaced.
        tell: told what a person should know.
    """

    def __init__(self, source: MongoServer, target: MongoServer, tell: Callable[[str], None]) -> None:
        self._source, self._target, self._tell = source, target, tell
        self._replay: Replay | None = None
        self._copied_at = Position(0, 0)
        self._told = b""
        self.entries = 0

    def run(self, stop: threading.Event) -> None:
        """Follow until the event is set or the copy is promoted. A server that is away is waited for."""
        while not stop.is_set():
            try:
                if state_of(self._target) == PROMOTED:
                    self._tell("it takes writes now, and follows nobody")
                    return
                self._follow(stop)
            except CorruptCopy as exc:
                self._tell(f"the copy is begun anew: {exc.cause}")
                self._replay = None
            except (TransientError, AccessDenied) as exc:  # a server that has just been made learns its users by and by
                self._tell(f"waiting: {exc.cause}")
            stop.wait(AGAIN_SECONDS)

    def _follow(self, stop: threading.Event) -> None:
        since = self._replay.at if self._replay and self._replay.at else self._source.now()
        with Following(self._source, since) as following:
            replay = self._replay or self._copy()
            while not stop.is_set():
                entries = following.take(TAKE_SECONDS)
                before = [entry for entry in entries if entry[0] <= self._copied_at]
                after = [entry for entry in entries if entry[0] > max(self._copied_at, since)]
                if before:
                    replay.apply(before, may_be_newer=True)
                if after:
                    replay.apply(after, may_be_newer=False)
                replay.flush()
                self.entries = replay.entries
                if following.has_all or following.through >= self._copied_at:
                    self._replay = replay
                    if not self._say(replay):
                        return

    def _copy(self) -> Replay:
        """Copy everything as it is; what changes meanwhile is in the log."""
        self._tell("copying")
        with mapped("follow", self._target.name):
            words = {"$set": {"state": COPYING}}
            self._target.database(RECOVERY)["follower"].update_one(_CURRENT, words, upsert=True)
        dump.clear(self._target)
        replay = Replay(self._target)
        for shape in self._source.shapes():
            replay.begin(shape)
            if shape.kind == "collection":
                self._load(replay, shape.namespace)
        self._copied_at, self._told = self._source.await_majority(), b""
        return replay

    def _load(self, replay: Replay, namespace: str) -> None:
        try:
            for batch in dump.documents(self._source, namespace):
                replay.load(namespace, batch)
        except dump.CollectionDropped:
            self._tell(f"{namespace} was dropped while it was copied")  # so says the log

    def _say(self, replay: Replay) -> bool:
        """Note what the copy will need when it is promoted; False: it was."""
        shapes = shapes_to_json(_shapes(replay))
        if shapes == self._told:
            return state_of(self._target) != PROMOTED
        if not self._told:
            self._tell("following")
        query = {**_CURRENT, "state": {"$ne": PROMOTED}}
        words = {"$set": {"state": FOLLOWING, "shapes": shapes.decode()}}
        with mapped("follow", self._target.name):
            found = self._target.database(RECOVERY)["follower"].update_one(query, words)
        self._told = shapes
        return bool(found.matched_count)


def state_of(server: MongoServer) -> str:
    """Say what a server is to another one: copying, following, promoted; empty: it never followed."""
    with mapped("ask", server.name):
        found = server.database(RECOVERY)["follower"].find_one(_CURRENT, {"state": 1})
    return str(found["state"]) if found else ""


def promote(members: RegionMembers) -> None:
    """Let a copy take writes: nobody is followed any more, and it gets its unique indexes and views. May be repeated.

    Members of a replica set elect one of them instead.

    Raises:
        HeldError: the copy was never complete.
    """
    members.take_over()
    server = members.foremost().server
    if not state_of(server):
        return
    collection = server.database(RECOVERY)["follower"]
    with mapped("promote", server.name):
        collection.update_one({**_CURRENT, "state": FOLLOWING}, {"$set": {"state": PROMOTED}})
        found = collection.find_one(_CURRENT)
    if found is None or found["state"] != PROMOTED:
        raise HeldError("promote", server.name, "it was still being copied", "Restore it: `tiering recover`.")
    shapes = shapes_from_json(str(found["shapes"]).encode())
    for shape in shapes:
        if shape.kind == "collection":
            dump.create_indexes(server, shape.namespace, shape.indexes, shape.options)
            dump.set_late_options(server, shape.namespace, shape.options)
    for shape in shapes:
        if shape.kind == "view" and not dump.exists(server, shape.namespace):
            dump.create(server, shape.namespace, shape.options)


def _shapes(replay: Replay) -> Iterator[Shape]:
    for namespace, content in sorted(replay.contents.items()):
        indexes = tuple(content.indexes.values())
        yield Shape(*split_namespace(namespace), content.kind, content.options, indexes)
