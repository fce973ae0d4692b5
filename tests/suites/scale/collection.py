"""Move one large unit of a collection to the lake: on three members, of which one is stopped, and under a writer."""

from __future__ import annotations

import json
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

from deployments.runtime.interrupts import ignore_interrupts
from tests.suites.scale.installation import LargeInstallation
from tests.suites.scale.meter import list_python_processes, read_memory_mb
from tests.support.memory import PEAK_MB_MAX
from tests.support.seeds import choose_seed
from tests.support.setups.mongo_replica_set import MongoReplicaSet, mongo_replica_set
from tests.support.setups.orders import ORDER_BYTES, POLICY, make_order, oplog_bytes_since, oplog_position
from tiering.launch import command_of

SCHEDULES = "schedules: {warm-to-cold/shop: off, expire/shop: off, sweep/all: off, compact/all: off, scrub/all: off}"
DOCUMENTS_MAX = 8_000_000
"""So many orders fit into a day."""
STAYING_COUNT = 20_000
EARLIER_COUNT = 1000
"""An earlier unit, so that the large one is searched for older versions."""
LIMITS = {
    "peak_mb": PEAK_MB_MAX,
    "oplog_per_byte": 1.7,
    "forecast_error": 0.25,
    "lookup_examined": 999,
    "delete_examined": 999,
}


def measure_collection(site: LargeInstallation, count: int, out: Path) -> list[str]:
    """Run the campaign, write its figures, and return the missed targets."""
    # A move may write half of the oplog while a member is absent.
    oplog_mb = max(990, 4 * count * ORDER_BYTES >> 20)
    with mongo_replica_set(site.directory / "members", oplog_mb=oplog_mb, cache_gb=1) as members:
        campaign = CollectionCampaign(site, members, count)
        try:
            campaign.run()
        finally:
            ignore_interrupts()
            out.parent.mkdir(exist_ok=True)
            out.write_text(json.dumps(campaign.figures, indent=1))
            print(out.read_text())
    figures = campaign.figures
    return [f"{name} is {figures[name]:g}, over {limit}" for name, limit in LIMITS.items() if figures[name] > limit]


@contextmanager
def repeating(action: Callable[[], None], seconds: float) -> Iterator[None]:
    """Repeat an action in the background. Its error is raised at the end."""
    stop = threading.Event()

    def repeat() -> None:
        while not stop.wait(seconds):
            action()

    with ThreadPoolExecutor(1) as pool:
        repetitions = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
    repetitions.result()


class CollectionCampaign:
    """One run. Its writer remembers what the server has acknowledged."""

    def __init__(self, site: LargeInstallation, members: MongoReplicaSet, count: int) -> None:
        self.figures: dict[str, float] = {"documents": count, "peak_mb": 0}
        self._site = site
        self._members = members
        self._count = count
        self._orders = members.client.trading.orders
        self._recent_day = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0) - timedelta(days=1)
        self._old_day = self._recent_day - timedelta(days=300)
        self._dice = random.Random(choose_seed())
        self._total_count = count + STAYING_COUNT + EARLIER_COUNT
        self._updated_ids: set[str] = set()
        self._began_at = time.monotonic()

    def run(self) -> None:
        self._set_up()
        members = self._members
        absent_member = members.secondaries()[0]
        members.stop(absent_member)
        with repeating(self._sample_memory, 1):
            self._move()
            self._say("the stopped member catches up")
            members.start(absent_member)
            self._await_members()
            with members.connect(absent_member) as member:
                assert member.trading.orders.count_documents({}) == self._orders.count_documents({})
            self._compare_documents()
            self._look_up_and_delete()

    def _set_up(self) -> None:
        site = self._site
        (site.directory / "deployments" / "policies.yaml").write_text(POLICY + SCHEDULES)
        site.start_stores()
        url = self._members.url().get_secret_value()
        site.environment |= {"TIERING_HOT_MONGO_URL": url, "TIERING_WARM_MONGO_URL": url}
        site.run_program(*command_of("tiering.kernels"))
        self._orders.create_index("user")
        self._load(self._recent_day, STAYING_COUNT)
        self._load(self._old_day - timedelta(days=1), EARLIER_COUNT)
        site.run_command("install")
        site.run_command("run", "to-cold")
        self._say(f"loading {self._count:,} documents")
        self._load(self._old_day, self._count)
        self._say("starting Prefect and a worker")
        site.run_command("up")
        self._await_members()

    def _load(self, day: datetime, count: int) -> None:
        for first in range(0, count, 10_000):
            self._orders.insert_many(make_order(day, number) for number in range(first, min(count, first + 10_000)))

    def _await_members(self) -> None:
        client = self._members.client
        newest = oplog_position(client)

        def have_caught_up() -> bool:
            time.sleep(1)
            states = client.admin.command("replSetGetStatus")["members"]
            return all(state["optime"]["ts"] >= newest for state in states)

        self._site.wait_until(have_caught_up, "every member has caught up")

    def _move(self) -> None:
        self._say("moving")
        client = self._members.client
        forecast_bytes = json.loads(self._site.run("plan", "--json").stdout)["space"]["wal_bytes"]
        position = oplog_position(client)
        began_at = time.monotonic()
        with repeating(self._write, 0.5):
            self._site.run_deployment("warm-to-cold/shop")
        self.figures["move_seconds"] = time.monotonic() - began_at
        oplog_bytes = oplog_bytes_since(client, position)
        self.figures["oplog_per_byte"] = oplog_bytes / (self._count * ORDER_BYTES)
        self.figures["forecast_error"] = abs(forecast_bytes / oplog_bytes - 1)
        assert self._orders.count_documents({"at": {"$lt": self._recent_day}}) <= len(self._updated_ids)

    def _write(self) -> None:
        """Insert a new order, and update and delete one of the moving unit."""
        updated_id, deleted_id = (make_order(self._old_day, self._dice.randrange(self._count))["_id"] for _ in range(2))
        self._orders.insert_one({"at": datetime.now(UTC)})
        if self._orders.update_one({"_id": updated_id}, {"$set": {"user": "updated"}}).matched_count:
            self._updated_ids.add(str(updated_id))
        if self._orders.delete_one({"_id": deleted_id}).deleted_count:
            self._updated_ids.discard(str(deleted_id))
        else:
            self._total_count += 1

    def _compare_documents(self) -> None:
        self._say("comparing the documents")
        assert self._query("SELECT count(*) FROM orders") == [self._total_count]
        [updated_ids] = self._query("""SELECT string_agg(_id, ' ') FROM orders WHERE "user" = 'updated'""")
        assert sorted(updated_ids.split()) == sorted(self._updated_ids)

    def _look_up_and_delete(self) -> None:
        order = make_order(self._recent_day, STAYING_COUNT // 2)
        with self._counting("lookup_examined"):
            assert self._query(f"""SELECT "user" FROM orders WHERE _id = '{order["_id"]}'""") == [order["user"]]
        with self._counting("delete_examined"):
            condition = f""""user" = '{order["user"]}'"""
            self._site.run_command("delete", "orders", "--where", condition, "--reason", "scale", "--max-rows", "10")
        assert self._orders.count_documents({"user": order["user"]}) == 0

    @contextmanager
    def _counting(self, figure: str) -> Iterator[None]:
        """Count the hot documents that the server examines, with its profiler."""
        self._say(figure)
        database = self._orders.database
        database.system.profile.drop()
        database.create_collection("system.profile", capped=True, size=256 << 20)
        database.command("profile", 2)
        yield
        database.command("profile", 0)
        entries = database.system.profile.find({"ns": self._orders.full_name})
        self.figures[figure] = sum(entry.get("docsExamined", 0) for entry in entries)

    def _query(self, statement: str) -> list:
        return [value for (value,) in json.loads(self._site.run("query", statement, "--json").stdout)["rows"]]

    def _sample_memory(self) -> None:
        peaks = [read_memory_mb(pid, "VmHWM") for pid in list_python_processes()]
        self.figures["peak_mb"] = max(self.figures["peak_mb"], *peaks)

    def _say(self, text: str) -> None:
        print(f"{time.monotonic() - self._began_at:6.0f} s, peak {self.figures['peak_mb']:3.0f} MB: {text}", flush=True)
