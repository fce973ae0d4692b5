"""An erasure that is killed at any point completes when run again, and its certificate lists everything found."""

from __future__ import annotations

import random
from multiprocessing.connection import Connection

import pytest

from tests.support.children import DONE, GO, kill_after
from tests.support.seeds import choose_seed
from tests.support.setups.personal_data import PERSON, fill, open_people
from tests.support.setups.table_dataset import NOW
from tiering.erasure.api import erase_person as erase
from tiering.erasure.api import plan_erasure
from tiering.erasure.plan import DataSubject
from tiering.lifecycle.compliance.audit import check_chain
from tiering.lifecycle.fsck import fsck
from tiering.settings import Settings

pytestmark = pytest.mark.slow

KILLS = 6


def erase_person(line: Connection, settings: Settings) -> None:
    """Run the erasure in a child process."""
    with open_people(settings) as people:
        line.send(GO)
        erase(people.stores, DataSubject(PERSON), "request 27", "child", NOW)
        line.send(DONE)


def test_rerun_completes_a_killed_erasure(fresh_settings: Settings) -> None:
    seed = choose_seed()
    dice = random.Random(seed)
    with open_people(fresh_settings) as people:
        fill(people, users=10)
        before = people.others()
        found = {item.place: item.row_count for item in plan_erasure(people.stores, DataSubject(PERSON)).found}
        kills = 0
        while kills < KILLS and not kill_after(dice.uniform(0.05, 0.4) * (1 + kills), erase_person, fresh_settings):
            kills += 1
        print("kills", kills)
        assert kills > 2
        certificate = erase(people.stores, DataSubject(PERSON), "request 27", "test", NOW)
        assert certificate["proof"]["hits"] == []
        assert certificate["complete"]
        assert (people.persons_rows(), people.others()) == (0, before)
        if kills == KILLS:  # otherwise the child finished and issued the certificate
            erased = {place["place"]: place["row_count"] for place in certificate["places"]}
            assert found.items() <= erased.items()
        assert [f for f in fsck(people.stores, NOW, deep=True).findings if not f.is_note] == []
        assert check_chain(people.stores) == []
