"""Read all tiers and a restored backup of each database, and give them to the checker."""

from __future__ import annotations

import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from random import Random

import psycopg2
from pymongo import MongoClient

from tests.suites.faults.regions.hosts.checker import (
    MONGODB,
    POSTGRESQL,
    RESTORE_PRECISION_SECONDS,
    STORES,
    History,
    check_contents,
    check_restore,
)
from tests.suites.faults.regions.hosts.clients import OLD_ROWS
from tests.suites.faults.regions.hosts.host import PASSWORD, Host, Stuck, wait_for
from tests.suites.faults.regions.hosts.operations import Operator
from tests.suites.faults.regions.hosts.schedule import DATASETS
from tiering.embedded.binaries import find_mongod, find_postgres_bin
from tiering.embedded.processes import ServerCommand, bare_environment, chown_to_nobody, spawn, stop_process

RESTORE_ATTEMPTS = 5


def audit(operator: Operator, since: float, random: Random | None) -> list[str]:
    """Check the tiers, and a restore to the time of a random surviving write after `since`, or else to the end."""
    primary = operator.primary
    ended = time.time()
    hot_ids = _read_hot_ids(primary)
    targets = {}
    for store in STORES:
        times = [write.ended for write in operator.history.acknowledged(since) if write.id in hot_ids[store]]
        targets[store] = random.choice(times) if random and random.random() < 0.7 else ended
        operator.log(f"restore {store} to {datetime.fromtimestamp(targets[store], UTC):%H:%M:%S.%f}")

    problems = []
    with ThreadPoolExecutor() as pool:
        restores = {store: pool.submit(_restore, primary, store, targets[store]) for store in STORES}
        time.sleep(2 * RESTORE_PRECISION_SECONDS)
        primary.tiering("run", "to-cold").result()  # it also resumes the interrupted moves
        queried = time.time()
        queries = {store: primary.tiering("query", f"SELECT id FROM {DATASETS[store]}") for store in STORES}
        all_ids = {store: [row[0] for row in queries[store].result()["rows"]] for store in STORES}
        operator.await_writes()  # an insert that a query has seen is now in the history

    for store, ids in all_ids.items():
        history = _until(operator.history, queried, set(ids))
        problems += check_contents(history, store, ids)
        try:
            restored = restores[store].result()
        except Stuck as exc:
            problems.append(str(exc))
            continue
        writes = [write for write in history.writes if write.store == store and write.client != OLD_ROWS]
        problems += check_restore(writes, set(ids), restored, targets[store])

        # Which old rows a database had is only known for the end, when no move was running.
        old_ids = {write.id for write in history.writes if write.client == OLD_ROWS}
        if targets[store] == ended and (different := (restored ^ hot_ids[store]) & old_ids):
            problems.append(f"a restore of {store} differs from the primary in {len(different)} old rows")
    return problems


def _until(history: History, ended: float, seen: set[int]) -> History:
    writes = [write for write in history.writes if write.ended < ended or write.id in seen]
    return History(writes, history.switches, history.boots, history.deleted)


def _read_hot_ids(host: Host) -> dict[str, set[int]]:
    with host.mongo_admin() as client:
        documents = set(client.shop.clicks.distinct("_id"))
    return {POSTGRESQL: {row[0] for row in host.sql("SELECT id FROM events", user="app")}, MONGODB: documents}


def _restore(primary: Host, store: str, at: float) -> set[int]:
    """Restore a database to a server on the clients' host, and return its ids."""
    directory = primary.directory.parent / f"restored-{store}"
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(mode=0o700)
    chown_to_nobody([directory])
    log = primary.logs / f"restored-{store}.log"
    environment = bare_environment(directory)
    if store == POSTGRESQL:
        _run_restore(primary, store, at, directory)
        words = [find_postgres_bin() / "postgres", "-D", directory, "--listen_addresses=127.0.0.1"]
        server = spawn(ServerCommand(store, words, log, environment, directory, unprivileged=True))
    else:
        words = [find_mongod(), "--quiet", "--bind_ip_all", "--nounixsocket", f"--dbpath={directory}"]
        server = spawn(ServerCommand(store, words, log, environment, directory))
    try:
        if store == POSTGRESQL:
            return {row[0] for row in wait_for(_read_restored_rows, "the restored server")}
        with MongoClient("127.0.0.1") as client:
            client.admin.command("ping")
            _run_restore(primary, store, at, f"mongodb://{primary.address.removesuffix('2')}1/shop")
            return set(client.shop.clicks.distinct("_id"))
    finally:
        stop_process(server, signal.SIGQUIT if store == POSTGRESQL else signal.SIGKILL, 10)


def _run_restore(primary: Host, store: str, at: float, destination: Path | str) -> None:
    target = datetime.fromtimestamp(at, UTC).isoformat()
    options = ["--store", store, "--to", target, "--into", destination]
    for _ in range(RESTORE_ATTEMPTS):
        command = primary.tiering("restore", *options).wait()
        if command.read("code") == "0":
            return
        if store == POSTGRESQL and "more than one timeline" in command.read("err") and "--timeline" not in options:
            # The replaced primary was still being archived then. As the hint asks, choose the surviving timeline.
            [(wal_file,)] = primary.sql("SELECT pg_walfile_name(pg_current_wal_lsn())", user="app")
            options += ["--timeline", int(wal_file[:8], 16)]
        else:
            time.sleep(3)  # the archive may not have reached that time yet
    raise Stuck(f"a restore of {store} to {target} was refused: {command.read('err')[-1500:]}")


def _read_restored_rows() -> list[tuple[int]]:
    with closing(psycopg2.connect(host="127.0.0.1", dbname="shop", user="app", password=PASSWORD)) as connection:
        cursor = connection.cursor()
        cursor.execute("SELECT id FROM events WHERE NOT pg_is_in_recovery()")
        return cursor.fetchall()
