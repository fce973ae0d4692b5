"""Store the oplog entries that MongoDB writes while a dump is running, and read them back in parts.

A restore replays these entries to make the dump consistent.
"""

from __future__ import annotations

import io
import threading
import time
from collections.abc import Iterator
from datetime import datetime

from tiering.backup.stores.mongo import layout
from tiering.backup.stores.mongo.collection_history import CollectionHistory, NameChange, parse_name_changes
from tiering.backup.stores.mongo.oplog import OplogCursor, RawEntry
from tiering.backup.stores.mongo.replayable import find_replay_obstacle
from tiering.backup.vault.encrypted import Vault
from tiering.errors import StoreUnavailable, TieringError
from tiering.model.backup import Backup, StoredObject
from tiering.stores.activity import ignore_this_thread
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.mongo.server.entries import join_entries, merge_entries, raw_wall_time
from tiering.stores.mongo.server.position import OplogPosition

PART_BYTES = 16 << 20
_WAIT_SECONDS = 60.0
_POLL_SECONDS = 0.02


class OplogWindow:
    """Copies the oplog entries that are written during a MongoDB dump to the backup repository, in a thread.

    Attributes:
        objects: The objects uploaded so far. They hold `count` entries, the last of which was written at `written_at`.
        obstacle: The reason why one of the entries cannot be replayed, or None if all can.
    """

    def __init__(self, server: MongoServer, since: OplogPosition, vault: Vault, prefix: str) -> None:
        self._server = server
        self._since = since
        self._vault = vault
        self._prefix = prefix
        self._cursor = OplogCursor(server, since)
        self._waiting: list[RawEntry] = []
        self._waiting_bytes = 0
        self._name_changes: list[NameChange] = []
        self._parsed_through = self._cursor.through
        self._is_storing = False
        self._goal: OplogPosition | None = None
        self._problem: TieringError | None = None
        self._is_given_up = threading.Event()
        self._is_ending = threading.Event()
        self._thread = threading.Thread(target=self._tail_oplog, name="oplog window", daemon=True)
        self.objects: list[StoredObject] = []
        self.count = 0
        self.written_at: datetime | None = None
        self.obstacle: str | None = None

    def __enter__(self) -> OplogWindow:
        self._read_entries()  # a missing privilege fails here, not after the dump
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_given_up.set()
        self._thread.join()
        self._cursor.close()

    def finish(self) -> OplogPosition:
        """Upload the remaining oplog entries for all writes that the dump may have seen, and return the end position.

        Raises:
            StoreUnavailable: The server did not send those entries.
        """
        # The flag is set before the end is chosen, so that the thread stores no entry beyond the end.
        self._is_ending.set()
        ends = self._server.await_majority()
        self._goal = ends
        self._await_entries(ends)
        self._thread.join()
        if self._problem is not None:
            raise self._problem
        self._store_part([entry for entry in self._waiting if entry[0] <= ends])
        return ends

    def read_history(self, until: OplogPosition) -> CollectionHistory:
        """Return how collections were created, renamed and dropped during the dump, up to the oplog position `until`.

        Raises:
            StoreUnavailable: The server did not send the oplog entries up to that position.
        """
        self._await_entries(until)
        return CollectionHistory(change for change in self._name_changes if self._since < change.position <= until)

    def _await_entries(self, until: OplogPosition) -> None:
        position = self._parsed_through
        advanced_at = time.monotonic()
        while self._parsed_through < until:
            if self._problem is not None:
                raise self._problem
            if self._parsed_through > position or self._is_storing:  # an outage of the object store has its own limit
                position = self._parsed_through
                advanced_at = time.monotonic()
            elif time.monotonic() - advanced_at > _WAIT_SECONDS:
                raise StoreUnavailable(
                    "read oplog",
                    str(until),
                    f"no entry arrived from the server for {_WAIT_SECONDS:.0f} s",
                    "Check the replica set with `rs.status()`, and repeat the backup.",
                )
            time.sleep(_POLL_SECONDS)

    def _tail_oplog(self) -> None:
        ignore_this_thread()
        try:
            # An idle cursor may not have caught up: it stays on a former primary, and that member may lag.
            while not self._is_given_up.is_set() and (self._goal is None or self._cursor.through < self._goal):
                self._read_entries()
        except TieringError as exc:
            self._problem = exc

    def _read_entries(self) -> None:
        entries = self._cursor.read_entries(0)
        for _, raw in entries:
            self._name_changes += parse_name_changes(raw)
        self._parsed_through = self._cursor.through
        self._waiting += entries
        self._waiting_bytes += sum(len(raw) for _, raw in entries)
        if self._waiting_bytes >= PART_BYTES and not self._is_ending.is_set():
            self._is_storing = True
            try:
                self._store_part(self._waiting)
            finally:
                self._is_storing = False
            self._waiting = []
            self._waiting_bytes = 0

    def _store_part(self, part: list[RawEntry]) -> None:
        if not part:
            return
        for position, raw in part:
            # The dump already reflects the entry at the start position, so that entry is no obstacle.
            if position > self._since:
                self.obstacle = self.obstacle or find_replay_obstacle(raw)
        prefix = f"{self._prefix}{layout.OPLOG}."
        if self.objects:
            prefix += f"{len(self.objects):05d}."
        self.objects += self._vault.put_stream(prefix, io.BytesIO(join_entries(part)))
        self.count += len(part)
        self.written_at = raw_wall_time(part[-1][1])


def read_dump_oplog(vault: Vault, backup: Backup) -> Iterator[list[RawEntry]]:
    """Yield the oplog entries stored with a backup, in order and in batches of a few megabytes."""
    count = int(str(backup.facts["oplog_objects"]))
    if not count:
        return
    with vault.stream(backup.objects[len(backup.objects) - count :]) as stream:
        for batch in layout.split_batches(stream):
            yield merge_entries([bytes(batch.data)])
