"""Erasing a person from every tier removes all their rows and changes no others."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.erasure.sites import open_tables
from tests.support.setups.personal_data import NEIGHBOUR, PERSON, PersonalDatasets, fill
from tests.support.setups.table_dataset import NOW, days_ago
from tiering import errors
from tiering.erasure.api import erase_person, plan_erasure, verify_erasure
from tiering.erasure.plan import DataSubject, ErasureRefused
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.compliance.audit import check_chain
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import Tier, Transition
from tiering.settings import Settings
from tiering.stores.postgres.connection import execute, fetch

WHO = DataSubject(PERSON)


@pytest.fixture
def people(fresh_settings: Settings) -> Iterator[PersonalDatasets]:
    with open_tables(fresh_settings) as opened:
        yield opened


@pytest.mark.slow
def test_one_of_many_is_erased_from_every_tier(people: PersonalDatasets) -> None:
    fill(people)
    plan = plan_erasure(people.stores, WHO)
    schemas = {item.place.split(".")[0].split("/")[0] for item in plan.found}
    assert schemas >= {"hot", "warm", "tier_trash", "s3:"}, plan
    assert any(item.place.endswith("_packed") for item in plan.found), plan
    before = people.others()
    assert people.persons_rows() > 20

    certificate = erase_person(people.stores, WHO, "request 17", "test", NOW)

    assert people.persons_rows() == 0
    assert people.others() == before
    assert certificate["proof"]["hits"] == []
    assert certificate["complete"]
    assert plan_erasure(people.stores, WHO).found == ()
    assert verify_erasure(people.stores, WHO).hits == ()
    assert verify_erasure(people.stores, DataSubject(NEIGHBOUR)).hits != ()
    assert [f for f in run_fsck(people.stores, NOW, deep=True).findings if not f.is_note] == []
    assert PERSON not in str(certificate)
    with people.stores.warm.transaction("read", "erasures") as connection:
        for table in ("erasure", "erasure_place", "audit"):
            assert PERSON not in str(fetch(connection, f"TABLE tiering.{table}")), table
    assert check_chain(people.stores) == []
    people.run(rounds=1)
    people.run(people.audit_log, rounds=1)
    assert people.others() == before


@pytest.mark.slow
def test_erasure_with_separate_hot_and_warm_databases(fresh_two_database_settings: Settings) -> None:
    with open_tables(fresh_two_database_settings) as people:
        fill(people)
        before = people.others()
        certificate = erase_person(people.stores, WHO, "request 17", "test", NOW)
        assert (people.persons_rows(), certificate["proof"]["hits"]) == (0, [])
        assert people.others() == before
        assert [f for f in run_fsck(people.stores, NOW, deep=True).findings if not f.is_note] == []


@pytest.mark.slow
def test_unknown_person_gets_an_empty_certificate(people: PersonalDatasets) -> None:
    people.insert(days_ago(40))
    certificate = erase_person(people.stores, DataSubject("user-none"), "request 18", "test", NOW)
    assert (certificate["places"], certificate["complete"]) == ([], True)
    assert check_chain(people.stores) == []


@pytest.mark.slow
def test_erasing_the_only_person_removes_the_unit(people: PersonalDatasets) -> None:
    """An emptied unit is removed. Later rows for it are hot, and move again."""
    for days in (0, 40, 800):
        people.insert(days_ago(days), users=1)
    people.run()
    assert {r.tier for r in people.stores.ledger.units("user_activity")} == {Tier.WARM, Tier.COLD}
    certificate = erase_person(people.stores, WHO, "request 19", "test", NOW)
    assert certificate["complete"], certificate
    assert people.stores.ledger.units("user_activity") == []
    people.insert(days_ago(0), users=2)
    people.insert(days_ago(800), users=2)
    before = people.everybody()
    people.run()
    assert people.everybody() == before
    assert run_fsck(people.stores, NOW, deep=True).is_clean


@pytest.mark.slow
def test_legal_hold_blocks_the_erasure_before_any_change(people: PersonalDatasets) -> None:
    for days in (0, 40, 800):
        people.insert(days_ago(days), users=3)
    people.run()
    people.insert(days_ago(40), users=3, each=3)
    people.run(rounds=1)  # the merge leaves a copy of the held unit in the trash
    people.stores.ledger.place_hold("user_activity", days_ago(40), "case 9", "lawyer")
    rows = people.persons_rows()
    with pytest.raises(ErasureRefused, match="case 9") as caught:
        erase_person(people.stores, WHO, "request 20", "test", NOW)
    assert {o.begin for o in caught.value.obstacles} == {days_ago(40)}
    assert people.persons_rows() == rows

    before = people.others()
    certificate = erase_person(people.stores, WHO, "request 20", "test", NOW, except_locked=True)
    assert not certificate["complete"]
    assert {p["begin"][:10] for p in certificate["places"] if p["state"] == "KEPT"} == {days_ago(40).date().isoformat()}
    assert people.persons_rows() > 0
    assert people.others() == before
    people.stores.ledger.lift_hold("user_activity", days_ago(40), "closed", "lawyer")
    assert erase_person(people.stores, WHO, "request 20", "test", NOW)["complete"]
    assert (people.persons_rows(), people.others()) == (0, before)


@pytest.mark.slow
def test_unfinished_moves_are_redone_without_the_person(people: PersonalDatasets) -> None:
    for days in (0, 800):
        people.insert(days_ago(days), users=3)
    people.run()
    people.insert(days_ago(800).replace(hour=1), users=3)  # late rows
    people.insert(days_ago(900))
    ids = people.world(people.activity).begin(Transition.HOT_TO_WARM, Transition.MERGE)
    for move_id in ids:
        lifecycle.run_moves(
            people.stores, [move_id], NOW, "half", [MoveStep.SEAL, MoveStep.CHECK, MoveStep.COPY, MoveStep.VERIFY]
        )
    before = people.others()
    certificate = erase_person(people.stores, WHO, "request 21", "test", NOW)
    assert certificate["complete"], certificate["proof"]
    for move_id in ids:
        assert lifecycle.run_move(people.stores, move_id, NOW, "half").state == "COMMITTED"
    assert (people.persons_rows(), people.others()) == (0, before)
    people.run()
    assert (people.persons_rows(), people.others()) == (0, before)
    assert run_fsck(people.stores, NOW, deep=True).is_clean


@pytest.mark.slow
def test_erasure_waits_for_a_running_move(people: PersonalDatasets) -> None:
    people.insert(days_ago(0))
    people.insert(days_ago(40))
    (move_id,) = people.world(people.activity).begin(Transition.HOT_TO_WARM)
    lifecycle.run_moves(people.stores, [move_id], NOW, "other", [MoveStep.SEAL])
    with people.stores.ledger.lease(move_id, "other"), pytest.raises(errors.LeaseHeld, match="other"):
        erase_person(people.stores, WHO, "request 22", "test", NOW, wait_seconds=0.5)
    assert erase_person(people.stores, WHO, "request 22", "test", NOW)["complete"]


def test_short_name_does_not_match_longer_names(people: PersonalDatasets) -> None:
    people.insert(days_ago(0))
    people.insert(days_ago(40))
    people.insert(days_ago(800))
    for days in (0, 40, 800):
        with people.stores.hot.transaction("insert", "short") as connection:
            for who in ("12", "123", "412"):
                execute(
                    connection,
                    """INSERT INTO hot.user_activity (user_id, activity_id, ts, action, details)
                       VALUES (%s, 'x', %s, 'view', jsonb_build_object('n', 12))""",
                    (who, days_ago(days)),
                )
    people.run()
    certificate = erase_person(people.stores, DataSubject("12"), "request 24", "test", NOW)
    assert certificate["complete"], certificate["proof"]
    left = {row[0] for row in people.world(people.activity).rows()}
    assert {"123", "412"} < left
    assert "12" not in left


@pytest.mark.slow
def test_only_one_erasure_at_a_time(people: PersonalDatasets) -> None:
    with people.stores.warm.hold_session_lock("tiering.erase", "erase", "a person"), pytest.raises(errors.LeaseHeld):
        erase_person(people.stores, WHO, "request 25", "test", NOW)


@pytest.mark.slow
def test_second_run_erases_concurrently_written_rows(people: PersonalDatasets) -> None:
    for days in (0, 40, 800):
        people.insert(days_ago(days), users=20)
    people.run()
    stop = threading.Event()
    written = []

    def write() -> None:
        number = 0
        while not stop.wait(0.01):
            number += 1
            with people.stores.hot.transaction("insert", "meanwhile") as connection:
                for who in (PERSON, "user-8"):
                    execute(
                        connection,
                        "INSERT INTO hot.user_activity VALUES (%s, %s, %s, 'late', NULL, NULL, NULL, NULL)",
                        (who, f"m{number}", days_ago((0, 40, 800)[number % 3])),
                    )
            written.append(number)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            erase_person(people.stores, WHO, "request 26", "test", NOW)
        finally:
            stop.set()
        writer.result()
    assert written
    people.run()
    certificate = erase_person(people.stores, WHO, "request 26", "test", NOW)
    assert certificate["proof"]["hits"] == []
    assert certificate["complete"]
    assert people.persons_rows() == 0
    others = people.others()
    assert sorted(row[2] for row in others if "late" in row) == sorted(f"m{n}" for n in written)
