"""The oplog entries written during a dump, which are stored while the dump runs and read back in parts."""

from __future__ import annotations

import io
import threading
from collections.abc import Iterator
from datetime import datetime

from tiering.backup.stores.mongo import layout
from tiering.backup.stores.mongo.oplog import OplogCursor, RawEntry
from tiering.backup.stores.mongo.replayable import find_replay_obstacle
from tiering.backup.vault.encrypted import Vault
from tiering.errors import StoreUnavailable, TieringError
from tiering.model.backup import Backup, StoredObject
from tiering.stores.activity import ignore_this_thread
from tiering.stores.bson.edit import decode_string
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.mongo.server.entries import (
    OplogPosition,
    is_command,
    join_entries,
    merge_entries,
    parse_entry,
    raw_wall_time,
)

PART_BYTES = 16 << 20
_WAIT_SECONDS = 60.0


class OplogWindow:
    """Tails the oplog in a background thread, and stores it in the vault.

    Attributes:
        objects: the parts stored so far. They hold `count` entries, of which the last was written at `written_at`.
        renamed: the databases in which a collection was renamed.
        dropped: the namespaces of the dropped collections, each with its UUID in hex.
        obstacle: why one of the entries cannot be replayed; empty if all can.
    """

    def __init__(self, server: MongoServer, since: OplogPosition, vault: Vault, prefix: str) -> None:
        self._server = server
        self._since = since
        self._vault = vault
        self._prefix = prefix
        self._cursor = OplogCursor(server, since)
        self._waiting: list[RawEntry] = []
        self._waiting_bytes = 0
        self._is_storing = False
        self._goal: OplogPosition | None = None
        self._problem: TieringError | None = None
        self._is_given_up = threading.Event()
        self._is_ending = threading.Event()
        self._thread = threading.Thread(target=self._tail_oplog, name="oplog window", daemon=True)
        self.objects: list[StoredObject] = []
        self.count = 0
        self.written_at: datetime | None = None
        self.renamed = set[str]()
        self.dropped = set[tuple[str, str]]()
        self.obstacle = ""

    def __enter__(self) -> OplogWindow:
        self._read_entries()  # a missing privilege fails here, not after the dump
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_given_up.set()
        self._thread.join()
        self._cursor.close()

    def finish(self) -> OplogPosition:
        """Store the entries up to a position that covers every write that the dump has seen, and return it.

        Raises:
            StoreUnavailable: the server did not send those entries.
        """
        # The flag is set before the end is chosen, so that the thread stores no entry beyond the end.
        self._is_ending.set()
        ends = self._server.await_majority()
        self._goal = ends
        while self._thread.is_alive():
            position = self._cursor.through
            was_storing = self._is_storing  # an outage of the object store has its own limit
            self._thread.join(_WAIT_SECONDS)
            if self._thread.is_alive() and self._cursor.through == position and not was_storing:
                raise StoreUnavailable("read oplog", str(ends), f"no entry arrived for {_WAIT_SECONDS:.0f} s")
        if self._problem is not None:
            raise self._problem
        self._store_part([entry for entry in self._waiting if entry[0] <= ends])
        return ends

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
        self._waiting += entries
        self._waiting_bytes += sum(len(raw) for _, raw in entries)
        if self._waiting_bytes >= PART_BYTES and not self._is_ending.is_set():
            self._is_storing = True
            self._store_part(self._waiting)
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
            if position > self._since and is_command(raw, b"renameCollection"):
                self.renamed.add(parse_entry(raw).database)
            elif is_command(raw, b"drop"):  # dropDatabase logs one for each collection
                entry = parse_entry(raw)
                self.dropped.add((f"{entry.database}.{decode_string(entry.change[b'drop'])}", entry.uuid[-16:].hex()))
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
