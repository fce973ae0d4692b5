"""A world with its own embedded stack in two regions, restored by `tiering recover` and switched by `tiering failover`.

It follows the runbooks: a replaced region returns as a replica, and a restored or promoted server gets a full backup.
The archivers run only while a restore point is made, so that nothing happens between two operations.
"""

from __future__ import annotations

import re
import shutil
import threading
from contextlib import contextmanager
from datetime import UTC, datetime

from dotenv import dotenv_values
from pymongo import WriteConcern

from flows.backup import backup
from tests.suites.history.model import require
from tests.suites.history.operations import HOT_MONGO, HOT_PG, LAKE
from tests.suites.history.world import EAST, POLICY, WEST, HistoryEnvironment, make_cheap
from tests.support.wait import wait_until
from tiering.backup.mongo.service import OplogArchiveService
from tiering.backup.postgres.service import WalArchiveService
from tiering.context import open_current_stores
from tiering.embedded import RegionStack, Stack
from tiering.embedded.processes import chown_to_nobody
from tiering.embedded.stack import REGIONS
from tiering.model.backup import lsn_number
from tiering.policy.regions import parse_regions
from tiering.recovery.heartbeat import HeartbeatWriter, open_beat_ledgers
from tiering.regions.embedded import start_embedded_regions
from tiering.stores.mongo.server.position import OplogPosition

SERVICES = ("postgres", "mongo", "s3")
COMMIT = "SELECT pg_logical_emit_message(true, 'history', '')"
OBJECTIVES = """
disaster_recovery:
  tiers:
    1: {components: [postgresql_primary, mongodb, archival_data], rto: 1d, rpo: 1d}
"""


class RegionalEnvironment(HistoryEnvironment):
    policy = POLICY + OBJECTIVES

    def __init__(self, directory):
        super().__init__(directory)
        directory.chmod(0o711)  # root runs PostgreSQL as another user
        self.stacks = {EAST: Stack(directory / "stack", SERVICES)}
        self.primary = EAST
        self.replica = WEST
        self._needs_full_backup = {"postgresql", "mongodb"}

    def open(self):
        self.stacks[EAST].up()
        make_cheap(self.stacks[EAST])
        self._start_regions()
        self.stacks[WEST] = Stack(self.stacks[EAST].directory / REGIONS / WEST, SERVICES)
        self.install()
        self._write_heartbeat()  # a failover needs one

    def _write_heartbeat(self):
        with self.site.entered(), open_current_stores() as stores, HeartbeatWriter(open_beat_ledgers(stores)) as writer:
            wait_until(lambda: all(lane.acknowledged for lane in writer.lanes), "every store has a heartbeat")

    def close(self):
        super().close()
        self.stacks[EAST].down()

    def back_up(self, point, by_flow):
        with self._archiving():
            for store in (*sorted(self._needs_full_backup), "lake"):
                if by_flow:
                    ran = self.flow(backup, store=store, proof=False)
                else:
                    ran = self.site.tiering("backup", store, "--no-prove")
                require(ran.code == 0, "backup fails", ran.err)
            self._needs_full_backup.clear()
            [(wal_file,)] = self.site.sql("SELECT pg_walfile_name(pg_current_wal_lsn())")
            self.points[point] = datetime.now(UTC), int(wal_file[:8], 16)

    def archive_present(self):
        """Make the present the latest recovery point of the databases, without a backup."""
        with self._archiving():
            self._write_heartbeat()

    def restore(self, point, stores):
        self.disconnect()
        at, timeline = self.points[point]
        if not {HOT_PG, HOT_MONGO} & set(stores) and point == max(self.points):
            at = "latest"  # the lake alone is recoverable only up to its last inventory, which is just before the point
        stack = self.stacks[self.primary]
        words = ["recover", "--to", at]
        data = stack.directory / "postgres"
        if HOT_PG in stores:
            for region in (self.replica, self.primary):
                self.stacks[region].stop("postgres")
            shutil.rmtree(self.stacks[self.replica].directory / "postgres")  # the standby is ahead, and is copied again
            words += ["--into", f"postgresql={data}", "--timeline", timeline]
            self._needs_full_backup.add("postgresql")
        if HOT_MONGO in stores:
            words += ["--into", f"mongodb={stack.mongo.url('admin')}"]
            self._needs_full_backup.add("mongodb")
        if LAKE in stores:
            self.lake().keep_only(lambda version: version["Key"].startswith("audit/head/"))  # under object lock
            login = ":".join(stack.s3.credentials)
            words += ["--into", f"lake={stack.s3.url.replace('//', f'//{login}@')}"]
        answer = self._approved(self.site, *words)
        if HOT_PG in stores:
            chown_to_nobody([data, *data.rglob("*")])
        self._start_regions()
        return answer

    def fail_over(self):
        self._await_replicas()
        self._kill_primary()
        return self._promote("failover", "--to", self.replica)

    @contextmanager
    def cut_off(self):
        """Replicate nothing that the primary does during the block, and then lose it and fail over."""
        self._await_replicas()
        link = RegionStack(self.stacks[self.primary], self.replica).link
        link.change(is_cut=True)
        yield
        self._kill_primary()
        self._promote("failover", "--to", self.replica)
        link.change(is_cut=False)  # not earlier, because it delivers what it has held back

    def _kill_primary(self):
        for service in SERVICES:
            self.stacks[self.primary].kill(service)

    def switch_over(self):
        self._await_replicas()
        return self._promote(*(("failback",) if self.replica == EAST else ("failover", "--to", WEST)))

    def _promote(self, *words):
        self.disconnect()
        answer = self._approved(self.other, *words)
        self.primary, self.replica = self.replica, self.primary
        self._start_regions()
        self.points.clear()  # the mirror of the backups lags too, so this region may not have them
        self._needs_full_backup = {"postgresql", "mongodb"}
        return answer

    def _approved(self, site, *words):
        """Run a command, again with the confirmation phrase if it asks for one, and return its JSON document."""
        with self.on_real_clock():
            ran = site.tiering(*words, "--json")
            if asked := re.search("--confirm '(.*?)'", ran.err):
                ran = site.tiering(*words, "--approve", "the simulator", "--confirm", asked[1], "--json")
        require(ran.code in (0, 3), f"{words[0]} fails", ran.err + ran.out)
        return ran.json

    def _start_regions(self):
        """Start what is not running, as `tiering stack up --regions 2` does, and write the regions' settings."""
        start_embedded_regions(self.stacks[EAST], parse_regions(POLICY, ""), self.directory / ".env")
        sites = {}
        for region, file in ((EAST, ".env"), (WEST, f".env.{WEST}")):
            variables = dotenv_values(self.directory / file).items()
            settings = {name.removeprefix("TIERING_").lower(): value for name, value in variables}
            sites[region] = self.write_settings(region, settings)
        self.site, self.other = sites[self.primary], sites[self.replica]
        for old in self.directory.glob("stack/**/*.before-*"):
            shutil.rmtree(old)

    def _await_replicas(self):
        lsn, _ = self._commit(WriteConcern(w=2))
        replayed = "SELECT pg_last_wal_replay_lsn() >= %s"
        wait_until(lambda: self.other.sql(replayed, (lsn,))[0][0], "the standby has caught up")

    def _commit(self, concern=None):
        """Commit something in PostgreSQL and in MongoDB, and return the positions in their logs."""
        self.site.sql(COMMIT)
        [(lsn,)] = self.site.sql("SELECT pg_current_wal_flush_lsn()")
        client = self.mongo("hot").client
        with client.start_session() as session:
            client["history"].get_collection("ticks", write_concern=concern).insert_one({}, session=session)
            return lsn, OplogPosition(session.operation_time.time, session.operation_time.inc)

    @contextmanager
    def _archiving(self):
        """Archive the WAL and the oplog during the block, and up to a commit after it."""
        with self.site.entered():
            wal = WalArchiveService(_ignore, full=False)
            oplog = OplogArchiveService(_ignore, full=False)
        stop = threading.Event()
        threads = [threading.Thread(target=service.run, args=(stop,)) for service in (wal, oplog)]
        for thread in threads:
            thread.start()

        def catch_up():
            lsn, position = self._commit()
            wait_until(lambda: lsn_number(wal.result()["stored"]) >= lsn_number(lsn), "the WAL is archived")
            wait_until(
                lambda: OplogPosition.parse(oplog.result()["through"] or "0,0") >= position, "the oplog is archived"
            )

        try:
            wait_until(lambda: wal.result()["timeline"], "the WAL is streamed")
            catch_up()
            yield
            catch_up()
            catch_up()  # an oplog entry shows only that the millisecond before it is complete
        finally:
            stop.set()
            for thread in threads:
                thread.join()


def _ignore(message):
    pass
