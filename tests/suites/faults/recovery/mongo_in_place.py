"""`python -m tests.suites.faults.recovery.mongo_in_place [--recoveries N]`: recover MongoDB over its own data.

Each round draws an oplog with DDL, and takes a backup during transactions and an index build that later fails. The
server is then recovered to random times. Every second recovery is killed at a random write, and so are some of the
`tiering restore --abort` that follow. The server must have exactly the target's state, or its earlier one.
"""

from __future__ import annotations

import argparse
import json
import logging
import multiprocessing
import os
import random
import secrets
import signal
import sys
import tempfile
import time
from base64 import b64encode
from collections import Counter
from contextlib import redirect_stdout
from datetime import UTC, datetime
from functools import partial
from io import StringIO
from pathlib import Path

from pydantic import SecretStr
from pymongo import MongoClient, monitoring

from tests.suites.faults.recovery.mongo_ddl import DdlLoad, empty_server, mark_time, read_server
from tests.suites.faults.recovery.mongo_pitr import Archiver
from tests.suites.faults.rows import OUT, merge
from tests.support.directory_objects import DirectoryObjects
from tests.support.servers.failpoint_mongo import failing_index_build, failpoint_mongo
from tests.support.wait import wait_until
from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo.backups import MongoBackups
from tiering.backup.mongo.take import take_mongo_backup
from tiering.backup.stores.mongo.staging import RestorePhase, read_restore_phase
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.cli.commands import run
from tiering.recovery.recover import plan_recovery
from tiering.stores.mongo.server.connection import MongoServer

RECOVERIES_PER_ROUND = 10
STEPS = 24
WRITES = {
    "insert",
    "update",
    "delete",
    "create",
    "createIndexes",
    "collMod",
    "drop",
    "dropDatabase",
    "renameCollection",
}


class KillSwitch(monitoring.CommandListener):
    """Kills this process before a write. It counts from the first command that has the text `since`."""

    def __init__(self, since: str, writes: int) -> None:
        self.since = since
        self.writes = writes

    def started(self, event) -> None:
        if self.since and self.since not in str(event.command):
            return
        self.since = ""
        self.writes -= event.command_name in WRITES
        if self.writes < 0:
            os.kill(os.getpid(), signal.SIGKILL)

    def succeeded(self, event) -> None:
        pass

    failed = succeeded


def is_killed(work, switch: KillSwitch) -> bool:
    """Run something in a fork, and return whether it reached its kill point."""
    child = multiprocessing.get_context("fork").Process(
        target=lambda: (monitoring.register(switch), work()), daemon=True
    )
    child.start()
    child.join(300)
    assert child.exitcode in (0, -signal.SIGKILL), f"the child failed or hangs: {child.exitcode}"
    return bool(child.exitcode)


def abort(url: SecretStr) -> None:
    with redirect_stdout(StringIO()):
        assert run(["restore", "--store", "mongodb", "--into", url.get_secret_value(), "--abort"]) == 0


def record_history(client, url, catalogue, dice):
    """Return times after a backup, each with the server's state."""
    empty_server(client)
    load = DdlLoad(client, dice)
    for _ in load.KINDS:
        load.step()
    with failing_index_build(load.write(client.shop.people)):
        take_mongo_backup(catalogue, url, "main", datetime.now(UTC), load.step_during_dump)
        moments = [(mark_time(), read_server(client))]
    for _ in range(STEPS):
        load.step()
        moments.append((mark_time(), read_server(client)))
    load.write()
    with Archiver(catalogue, url) as archiver, MongoServer(url) as server:
        wait_until(partial(archiver.has, server.await_majority()), "the archive has everything")
    assert not archiver.gaps, archiver.gaps
    return moments


def run_round(client, url, catalogue, dice, recoveries: int, counts: Counter[str]) -> None:
    moments = record_history(client, url, catalogue, dice)
    backups = MongoBackups(catalogue)
    state = read_server(client)
    for number, (at, target) in enumerate([moments[0], *dice.sample(moments[1:], recoveries - 1)]):
        plan = plan_recovery([backups], at.isoformat(), {"mongodb": url.get_secret_value()})
        recover = partial(backups.recover, plan.at, url.get_secret_value(), is_approved=True)
        expected = target
        since, writes = dice.choice([("", 60), *[(RestorePhase.SWAPPING, 30)] * 3, (RestorePhase.COMMITTED, 8)])
        with MongoServer(url) as server:
            if number % 2 == 0:
                recover()
            elif is_killed(recover, KillSwitch(since, dice.randrange(writes))):
                phase = read_restore_phase(server)
                counts.update(["killed", f"killed_{phase or RestorePhase.STAGING}"])
                counts["killed_aborts"] += is_killed(partial(abort, url), KillSwitch("", dice.randrange(40)))
                if dice.random() < 0.2:
                    recover()
                else:
                    abort(url)
                    expected = expected if phase is RestorePhase.COMMITTED else state
            assert not server.incarnation().is_restoring, "backups must resume"
        state = read_server(client)
        wrong = sorted(name for name in state | expected if state.get(name) != expected.get(name))
        if wrong:
            print(f"WRONG in recovery {counts['recoveries']}: {wrong}", flush=True)
        counts.update(recoveries=1, wrong=int(bool(wrong)))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.recovery.mongo_in_place", description=__doc__)
    parser.add_argument("--recoveries", type=int, default=50, help="default 50")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(100_000), help="to repeat a campaign's choices")
    parser.add_argument("--out", type=Path, default=OUT, help="where the row goes")
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}", flush=True)
    logging.disable(logging.WARNING)
    began = time.monotonic()
    dice = random.Random(arguments.seed)
    counts = Counter[str]()
    keys = Keyring(SecretStr(b64encode(bytes(32)).decode()))
    with (
        tempfile.TemporaryDirectory(prefix="tiering-in-place-") as directory,
        failpoint_mongo(Path(directory)) as url,
        MongoClient(url.get_secret_value()) as client,
    ):
        while left := arguments.recoveries - counts["recoveries"]:
            catalogue = Catalogue(Vault(DirectoryObjects(Path(directory) / f"vault{left}"), keys))
            run_round(client, url, catalogue, dice, min(left, RECOVERIES_PER_ROUND), counts)
    row = {"name": "recovery.in_place", "seed": arguments.seed, **counts, "seconds": round(time.monotonic() - began)}
    row["ok"] = not counts["wrong"]
    print(json.dumps(row), flush=True)
    merge(arguments.out, [row])
    return 0 if row["ok"] else 1


if __name__ == "__main__":
    sys.exit(main())
