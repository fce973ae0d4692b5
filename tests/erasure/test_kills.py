"""An erasure that is killed at any point completes when run again, and its certificate lists everything found."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.erasure.sites import TABLES
from tests.suites.history.kill import run_killed
from tests.support.fakes import Tripwire, Wired
from tests.support.seeds import choose_seed
from tests.support.setups.few_datasets import FewDatasets
from tests.support.setups.personal_data import PERSON, fill, open_people
from tests.support.setups.table_dataset import NOW
from tiering.erasure.api import erase_person, plan_erasure
from tiering.erasure.plan import DataSubject
from tiering.lifecycle.compliance.audit import check_chain
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.plan.fsck import FindingCode
from tiering.settings import Settings

pytestmark = pytest.mark.slow

KILLS = 5
STRIDE = 7
"""Each run is killed about this many changes later than the one before."""


def test_rerun_completes_a_killed_erasure(fresh_settings: Settings, tmp_path: Path) -> None:
    seed = choose_seed()
    dice = random.Random(seed)
    site = FewDatasets.configured(fresh_settings, tmp_path, *TABLES)
    with (tmp_path / ".env").open("a") as file:  # the killed command runs in another directory
        file.write(f"TIERING_POLICIES='{site.policy_file}'\n")
    words = ("erase", "--user", PERSON, "--reason", "request 27", "--at", NOW)
    with open_people(fresh_settings, only=TABLES) as people, site.mongo() as database:
        world = SimpleNamespace(site=site, directory=tmp_path, mongo=lambda _: database)
        fill(people, users=10)
        before = people.others()
        found = {item.place: item.row_count for item in plan_erasure(people.stores, DataSubject(PERSON)).found}
        kills = 0
        while kills < KILLS:
            if ran := run_killed(world, words, kills * STRIDE + dice.randint(1, STRIDE)):
                assert ran.code == 0, ran.err
                break
            kills += 1
        print("kills", kills)
        assert kills > 2
        certificate = erase_person(people.stores, DataSubject(PERSON), "request 27", "test", NOW)
        assert certificate["proof"]["hits"] == []
        assert certificate["complete"]
        assert (people.persons_rows(), people.others()) == (0, before)
        # A child may have got far enough to issue the first certificate.
        [(first,)] = site.sql("SELECT certificate FROM tiering.erasure ORDER BY erasure_id LIMIT 1")
        erased = {place["place"]: place["row_count"] for place in first["places"]}
        assert found.items() <= erased.items()
        assert [f for f in run_fsck(people.stores, NOW, deep=True).findings if not f.is_note] == []
        assert check_chain(people.stores) == []


def test_rerun_records_the_files_that_an_interrupted_erasure_had_deleted(fresh_settings: Settings) -> None:
    def interrupt():
        raise KeyboardInterrupt

    with open_people(fresh_settings, only=TABLES) as people:
        fill(people, users=10)
        wire = Tripwire(interrupt)
        wire.arm(1, after=True, name=("", "objects.delete"))
        wired = replace(people.stores, objects=Wired(people.stores.objects, "objects", wire))
        with pytest.raises(KeyboardInterrupt):
            erase_person(wired, DataSubject(PERSON), "request 27", "test", NOW)
        assert {f.code for f in run_fsck(people.stores, NOW).findings if not f.is_note} == {FindingCode.MISSING_TRASH}

        assert erase_person(people.stores, DataSubject(PERSON), "request 27", "test", NOW)["complete"]
        assert [f for f in run_fsck(people.stores, NOW, deep=True).findings if not f.is_note] == []
