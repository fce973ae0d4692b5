"""The oplog of the time that a dump takes: stored part by part while the dump is read, and read back part by part.

Does not: judge whether it can correct the dump; `take.py` does.
"""

from __future__ import annotations

import io
import threading
import time
from collections.abc import Iterator
from datetime import datetime

from tiering.errors import CommitConflict, StoreUnavailable, TieringError
from tiering.model.backup import Backup, StoredObject
from tiering.stores.mongo.server import layout
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.mongo.server.entries import Position, is_command, joined, merged, parse, wall_of_raw
from tiering.stores.mongo.server.oplog import HOLD_SECONDS, Following, RawEntry
from tiering.stores.vault.sealing import Vault

PART_BYTES = 16 << 20
_LATE_SECONDS = 2
"""So much of the newest stays in memory: the embedded server may log a transaction behind what is later."""
_WAIT_SECONDS = 60.0


class OplogWindow:
    """Follows the oplog in a thread, from a position on, while something else is done.

    Attributes:
        objects: stored so far, with `count` entries, the last of them written at `written_at`.
        renamed, dropped: the databases in which that happened to a collection.
    """

    def __init__(self, server: MongoServer, since: Position, vault: Vault, prefix: str) -> None:
        self._server, self._since, self._vault, self._prefix = server, since, vault, prefix
        self._following = Following(server, since)
        self._waiting: list[RawEntry] = []
        self._waiting_bytes = 0
        self._stored_through = since.preceding
        self._goal: Position | None = None
        self._problem: TieringError | None = None
        self._is_given_up, self._is_ready, self._is_ending = threading.Event(), threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._collect, name="oplog window", daemon=True)
        self.objects: list[StoredObject] = []
        self.count = 0
        self.written_at: datetime | None = None
        self.renamed, self.dropped = set[str](), set[str]()

    def __enter__(self) -> OplogWindow:
        """Begin, and wait a moment: what was being committed under an earlier position is to be in the dump."""
        self._thread.start()
        self._is_ready.wait(_WAIT_SECONDS)
        return self

    def __exit__(self, *_: object) -> None:
        self._is_given_up.set()
        self._thread.join()
        self._following.close()

    def finish(self) -> Position:
        """Store every entry up to a position behind all that was read by now, that one included; return it.

        Raises:
            StoreUnavailable: the server did not give them.
        """
        self._is_ending.set()  # before the end is chosen: nothing behind it may be stored
        ends = self._goal = self._server.await_majority()
        while self._thread.is_alive():
            reached = self._following.through
            self._thread.join(_WAIT_SECONDS)
            if self._thread.is_alive() and self._following.through == reached:
                raise StoreUnavailable("read oplog", str(ends), f"nothing came for {_WAIT_SECONDS:.0f} s")
        if self._problem is not None:
            raise self._problem
        self._store(ends)
        return ends

    def _collect(self) -> None:
        idle_since_goal, begun = 0, time.monotonic()
        try:
            while not self._is_given_up.is_set():
                goal = self._goal
                entries = self._following.take(0.1)
                self._waiting += entries
                self._waiting_bytes += sum(len(raw) for _, raw in entries)
                if entries and self._waiting_bytes >= PART_BYTES and not self._is_ending.is_set():
                    self._store(Position(self._following.through.seconds - _LATE_SECONDS, 0))
                if time.monotonic() - begun > HOLD_SECONDS:
                    self._is_ready.set()
                if goal is None:
                    continue
                # Silence alone says nothing: a cursor stays with a primary that was replaced, and that may lag.
                if self._following.through >= goal or self._server.is_embedded:
                    idle_since_goal += self._following.has_all
                # Once more than is needed: a transaction may come a little behind what is later.
                if self._following.through > goal or idle_since_goal > 1:
                    return
        except TieringError as exc:
            self._problem = exc
        finally:
            self._is_ready.set()

    def _store(self, through: Position) -> None:
        part = sorted((entry for entry in self._waiting if self._since <= entry[0] <= through), key=lambda one: one[0])
        if not part:
            return
        if part[0][0] <= self._stored_through:
            raise CommitConflict("back up", self._server.name, "its oplog came out of order", "Try again.")
        self._waiting = [entry for entry in self._waiting if entry[0] > through]
        self._waiting_bytes = sum(len(raw) for _, raw in self._waiting)
        for position, raw in part:
            if position > self._since and is_command(raw, b"renameCollection"):
                self.renamed.add(parse(raw).database)
            elif is_command(raw, b"drop") or is_command(raw, b"dropDatabase"):
                self.dropped.add(parse(raw).database)
        prefix = f"{self._prefix}{layout.OPLOG}.{f'{len(self.objects):05d}.' if self.objects else ''}"
        self.objects += self._vault.put_stream(prefix, io.BytesIO(joined(part)))
        self.count += len(part)
        self._stored_through, self.written_at = part[-1][0], wall_of_raw(part[-1][1])


def read_window(vault: Vault, backup: Backup) -> Iterator[list[RawEntry]]:
    """Read the oplog of a backup's own time in its order, some megabytes at a time."""
    count = int(str(backup.facts["oplog_objects"]))
    with vault.stream(backup.objects[len(backup.objects) - count :]) as stream:
        for batch in layout.cut(stream):
            yield merged([bytes(batch.data)])
