"""Erase one of 1,000 people, who has rows in each of 100 lake files, including verification and the certificate."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import timedelta

from benchmarks.ground import BenchmarkContext
from benchmarks.rows import WITH_MONGO, Group, Row, at_most
from tests.support.setups.personal_data import PERSON, PersonalDatasets, open_people
from tests.support.setups.table_dataset import NOW, days_ago
from tiering.erasure.api import erase_person
from tiering.erasure.plan import DataSubject
from tiering.model import Tier

NAME = "bench_erase"
USERS = 1000
SECONDS_MAX = 60.0
ROWS_FOR_EACH = 240_000
"""Of the bench's rows: one more row for each person and file."""


def erase_user(ground: BenchmarkContext) -> Iterator[Row]:
    """Erase one person; this can be measured only once."""
    settings = ground.create(NAME)
    each = max(1, ground.rows // ROWS_FOR_EACH)
    files = ground.size(5, 100)
    with open_people(settings) as people:
        ground.say(f"{USERS} persons with {each} rows in each of {files} lake files")
        _fill(people, each, files)
        ground.settle()
        ground.say("erasing one of them")
        began = time.perf_counter()
        certificate = erase_person(people.stores, DataSubject(PERSON), "bench", "bench", NOW)
        took = time.perf_counter() - began
        assert certificate["complete"], certificate["proof"]["hits"]
        objects = certificate["proof"]["objects"]
    ground.drop(NAME)
    note = (
        f"{files} files of {USERS * each:,} rows, {objects} object versions scanned for 0 hits; find, rewrite, prove, "
        "publish, destroy, scan and certify"
    )
    yield at_most("erase_user_seconds", "s", took, SECONDS_MAX, note, None, "")


def _fill(people: PersonalDatasets, each: int, files: int) -> None:
    people.insert(days_ago(0), USERS, 1)
    first = days_ago(900)
    for day in range(files):
        people.insert(first + timedelta(days=day), USERS, each)
    people.run(rounds=3)  # to warm, compressed, to cold
    cold = [r for r in people.stores.ledger.units("user_activity") if r.tier is Tier.COLD]
    assert len(cold) == files, len(cold)


NAMES = ("erase_user_seconds",)
GROUPS = (Group(NAMES, erase_user, full_only=NAMES, services=WITH_MONGO),)
