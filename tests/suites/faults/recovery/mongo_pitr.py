"""PITR of MongoDB to hundreds of exact oplog positions, each compared with the server's state before and after it.

A writer makes one change at a time and reads everything after each. A full backup is taken midway, and the oplog is
archived throughout. From that one backup a second server is rolled forward to just before each chosen entry, and then
to it. Some targets are also restored from scratch.
"""

from __future__ import annotations

import random
import threading
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from bson import Timestamp
from pydantic import SecretStr
from pymongo import MongoClient

from tests.suites.faults.recovery.mongo_load import Load, State, differences, state_of
from tests.support.mongo_databases import drop_user_databases
from tests.support.wait import wait_until
from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo import oplog
from tiering.backup.mongo import restore as restore_mongo
from tiering.backup.mongo import take as backup_mongo
from tiering.backup.stores.mongo import replay as mongo_replay
from tiering.backup.stores.mongo.staging import StagedRestore
from tiering.embedded import Stack
from tiering.model.backup import Backup
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.mongo.server.position import OplogPosition

Client = MongoClient[dict[str, Any]]


@dataclass(frozen=True)
class Moment:
    """A change: its entries' first and last position, and what the server had before and after."""

    first: OplogPosition
    last: OplogPosition
    before: State
    after: State


@dataclass
class Outcome:
    """What was compared, and what was wrong."""

    targets: int = 0
    full_restores: int = 0
    wrong: list[str] = field(default_factory=list)


@dataclass
class Archiver:
    """The archiver in a thread."""

    catalogue: Catalogue
    url: SecretStr
    source: str = "main"
    told: list[oplog.OplogProgress] = field(default_factory=list)
    gaps: list[oplog.OplogGap] = field(default_factory=list)
    troubles: list[str] = field(default_factory=list)

    def __enter__(self) -> Archiver:
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(60)

    def has(self, position: OplogPosition) -> bool:
        """Say whether the archive has everything up to a position."""
        return bool(self.told) and max(OplogPosition.parse(one.through) for one in self.told) > position

    def _run(self) -> None:
        oplog.stream_oplog(
            self.catalogue,
            self.url,
            self.source,
            clock=lambda: datetime.now(UTC),
            stop=self._stop,
            on_archived=self.told.append,
            on_gap=self.gaps.append,
            on_error=lambda exc: self.troubles.append(str(exc)),
        )


def record(catalogue: Catalogue, stack: Stack, seed: int, changes: int) -> tuple[Backup, list[Moment]]:
    """Make changes, take a backup in the middle, archive; return the changes behind the backup's end."""
    url = SecretStr(stack.mongo.url("admin"))
    moments: list[Moment] = []
    backups: list[Backup] = []

    def back_up() -> None:
        backups.append(backup_mongo.take_mongo_backup(catalogue, url, "main", datetime.now(UTC)))

    with Archiver(catalogue, url) as archiver, Load(url.get_secret_value(), random.Random(seed)) as load:
        client: Client = MongoClient(url.get_secret_value())
        for _ in range(changes // 4):
            load.step()
        wait_until(lambda: archiver.told, what="the archiver has begun")
        load.renames = False
        thread = threading.Thread(target=back_up)
        thread.start()
        while thread.is_alive():
            load.step()
        load.renames = True
        before = state_of(client)
        since = _newest(client)
        while len(moments) < changes:
            load.step()
            after = state_of(client)
            moments += _moments(client, since, before, after)
            before = after
            since = moments[-1].last if moments else since
        wait_until(lambda: archiver.has(moments[-1].last), what="the archiver is behind")
        client.close()
    assert not archiver.gaps, archiver.gaps
    return backups[-1], moments


def _newest(client: Client) -> OplogPosition:
    found = next(client["local"]["oplog.rs"].find().sort("$natural", -1).limit(1))["ts"]
    return OplogPosition(found.time, found.inc)


def _moments(client: Client, since: OplogPosition, before: State, after: State) -> list[Moment]:
    """Find the entries of the last change in the server's own oplog."""
    newer = {"ts": {"$gt": Timestamp(since.seconds, since.increment)}, "op": {"$ne": "n"}}
    found = [OplogPosition(e["ts"].time, e["ts"].inc) for e in client["local"]["oplog.rs"].find(newer, {"ts": 1})]
    return [Moment(min(found), max(found), before, after)] if found else []


def check(
    catalogue: Catalogue, backup: Backup, moments: list[Moment], into: Stack, seed: int, targets: int, full: int
) -> Outcome:
    """Restore to both sides of `targets` changes, `full` of them from scratch, and compare."""
    dice = random.Random(seed)
    outcome = Outcome()
    chosen = sorted(dice.sample(moments, min(targets, len(moments))), key=lambda moment: moment.last)
    url = SecretStr(into.mongo.url("admin"))
    client: Client = MongoClient(url.get_secret_value())
    for moment in dice.sample(chosen, min(full, len(chosen))):
        for position, expected in ((moment.first.preceding, moment.before), (moment.last, moment.after)):
            restore_mongo.restore_server(catalogue, str(position), url, now=datetime.now(UTC), is_approved=True)
            outcome.full_restores += 1
            outcome.wrong += [f"full {position}: {one}" for one in differences(expected, state_of(client))]
    _bring_forward(catalogue, backup, chosen, url, client, outcome)
    client.close()
    return outcome


def _bring_forward(
    catalogue: Catalogue, backup: Backup, chosen: list[Moment], url: SecretStr, client: Client, outcome: Outcome
) -> None:
    plan = restore_mongo.plan_restore(
        catalogue, restore_mongo.OplogTarget(position=chosen[-1].last), "main", backup.backup_id
    )
    with MongoServer(url) as server:
        drop_user_databases(server)
        staged = StagedRestore(server, datetime.now(UTC))
        replay = mongo_replay.OplogReplay(server, staged.create_collection, restore_mongo.replay_rules(backup, server))
        restore_mongo.load_backup(catalogue, backup, replay, lambda *_: None)
        waiting = [entry for entries in restore_mongo.read_oplog(catalogue, plan) for entry in entries]
        for moment in chosen:
            for position, expected in ((moment.first.preceding, moment.before), (moment.last, moment.after)):
                count = sum(1 for at, _ in waiting if at <= position)
                replay.apply(waiting[:count], may_be_newer=False)
                replay.flush()
                waiting = waiting[count:]
                names = {content.stored_as: namespace for namespace, content in replay.contents.items()}
                restored = {names[stored_as]: content for stored_as, content in state_of(client).items()}
                sides = (_with_documents(state) for state in (expected, restored))
                outcome.wrong += [f"{position}: {one}" for one in differences(*sides, with_indexes=False)]
                outcome.wrong += [f"{position}: {one}" for one in _other_indexes(expected, replay)]
            outcome.targets += 1
        outcome.wrong += replay.differences()


def _with_documents(state: State) -> State:
    """Leave out what is made at the end only: views, and indexes where nothing else is."""
    return {namespace: content for namespace, content in state.items() if content[0]}


def _other_indexes(expected: State, replay: mongo_replay.OplogReplay) -> list[str]:
    wrong = []
    for namespace, (_, indexes) in expected.items():
        content = replay.contents.get(namespace)
        names = tuple(sorted(["_id_", *content.indexes])) if content and content.kind == "collection" else ()
        if names != indexes:
            wrong.append(f"{namespace}: indexes {names}, not {indexes}")
    return wrong
