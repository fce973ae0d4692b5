"""How costs grow with the number of users: erasing one from every lake file, and a join of two datasets."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

from benchmarks.ground import BenchmarkContext
from benchmarks.growth.cost import cost, in_step
from benchmarks.rows import WITH_MONGO, Group, Row
from tests.support.setups.personal_data import PERSON, open_people
from tests.support.setups.table_dataset import NOW, days_ago
from tiering.erasure.api import erase_person
from tiering.erasure.plan import DataSubject
from tiering.query.api import query

COLD_DAYS = 3
JOIN = "SELECT count(*) AS n FROM user_activity a JOIN audit_log l USING (user_id)"
NAMES = ("growth.join_cpu_s", "growth.erase_cpu_s")


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Query and erase at each size."""
    found = {users: measure(ground, users) for users in ground.size((1_000, 3_000), (1_000, 10_000, 100_000))}
    for place, name in enumerate(NAMES):
        yield in_step(name, {users: seconds[place] for users, seconds in found.items()}, "users")


def measure(ground: BenchmarkContext, users: int) -> tuple[float, float]:
    """Give each user a row on some cold days and on a hot one, and one in the audit log."""
    ground.say(f"{users:,} users")
    name = f"growth_users_{users}"
    with open_people(ground.create(name), compress=False) as people:
        for day in (days_ago(0), *(days_ago(900) + timedelta(days=later) for later in range(COLD_DAYS))):
            people.insert(day, users, 1)
        people.insert(days_ago(0), users, 1, "audit_log")
        people.run()

        def join() -> None:
            assert query(people.stores, JOIN)["n"][0].as_py() == users * (COLD_DAYS + 1)

        def erase_one() -> None:
            assert erase_person(people.stores, DataSubject(PERSON), "bench", "bench", NOW)["complete"]

        join()  # what is done once for all
        seconds = cost(ground, join), cost(ground, erase_one)
    ground.drop(name)
    return seconds


GROUPS = (Group(NAMES, run, full_only=NAMES, services=WITH_MONGO),)
