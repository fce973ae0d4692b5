"""Fingerprints that the releases stored, which are of version 1, go on being checked."""

from __future__ import annotations

import hashlib
import json
from contextlib import closing

import pytest

from tests.support.pg_tables import connect, make_torture
from tests.support.setups.personal_data import PERSON, open_people
from tests.support.setups.table_dataset import NOW, days_ago
from tiering import errors
from tiering.erasure.api import erase_person
from tiering.erasure.plan import DataSubject
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.lake.lake_file import open_lake_file
from tiering.lifecycle.maintenance.compact import compact_dataset
from tiering.lifecycle.maintenance.rehydrate import rehydrate
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import Span, Transition
from tiering.stores.bson.batches import RawBatch, hash_batches
from tiering.stores.ledger.records import fingerprint_from_json, fingerprint_to_json
from tiering.stores.parquet.file import read_parquet_batches
from tiering.stores.postgres.connection import execute, identifier
from tiering.stores.postgres.copy import prepare_session, read_batches
from tiering.stores.postgres.fingerprint import fingerprint, fingerprint_batches

# What commit 647879d computes: a digest of the JSON for the table of difficult values, and the JSON for one document.
OF_TORTURE = "c5d7992244ea1882"
OF_DOCUMENT = {"rows": 1, "columns": [["_raw", 1, "e253074e79db58cb"]]}


def as_released(computed):
    return json.dumps({key: value for key, value in fingerprint_to_json(computed).items() if key != "version"})


def test_version_1_is_what_the_release_computes(fresh_settings):
    url = fresh_settings.hot_pg_url.get_secret_value()
    columns = make_torture(url)
    with closing(connect(url)) as connection:
        prepare_session(connection)
        in_postgres = fingerprint(connection, "torture", columns, ("id",), 1)
        assert fingerprint_batches(read_batches(connection, "torture", columns), columns, ("id",), 1) == in_postgres
    assert hashlib.sha256(as_released(in_postgres).encode()).hexdigest()[:16] == OF_TORTURE
    assert fingerprint_from_json(json.loads(as_released(in_postgres))) == in_postgres
    document = RawBatch.from_bytes(b"\x0e\0\0\0\x10_id\0\x01\0\0\0\0")
    assert fingerprint_from_json(OF_DOCUMENT) == hash_batches([document])


@pytest.fixture
def people(fresh_settings):
    with open_people(fresh_settings) as opened:
        opened.insert(days_ago(0))
        yield opened


def change_ledger(people, statement, *values):
    with people.stores.warm.transaction("change", "the ledger") as connection:
        assert execute(connection, statement, values)


def store_version_1(people, day):
    """Replace a cold unit's fingerprint with the one that a release would have stored."""
    columns = install.install_dataset(people.stores, people.activity)
    record = unit(people, day)
    with open_lake_file(people.stores, record) as file:
        old = fingerprint_batches(read_parquet_batches(file, columns), columns, people.activity.key, 1)
    change_ledger(people, "UPDATE tiering.unit SET fingerprint = %s WHERE begin_at = %s", as_released(old), day)


def unit(people, day):
    return people.stores.ledger.unit(people.activity.name, day)


def problems(people):
    return [str(found.code) for found in run_fsck(people.stores, NOW, deep=True).findings if not found.is_note]


@pytest.mark.slow
def test_cold_units_of_version_1_are_checked_read_merged_compacted_and_erased(people):
    stores = people.stores
    days = [days_ago(n) for n in (802, 801, 800)]
    for day in days:
        people.insert(day)
    people.run(rounds=3)
    for day in days[:2]:
        store_version_1(people, day)
    assert [unit(people, day).fingerprint.version for day in days] == [1, 1, 2]
    assert problems(people) == []

    damage = (
        "UPDATE tiering.unit SET fingerprint = jsonb_set(fingerprint, '{columns,3,2}', '\"0\"') WHERE begin_at = %s"
    )
    change_ledger(people, damage, days[0])
    assert problems(people) == ["wrong_fingerprint"]
    with pytest.raises(errors.FingerprintMismatch):
        rehydrate(stores, people.activity, days[0], days[1], NOW, Span(days=1), "test")
    with pytest.raises(errors.FingerprintMismatch):
        erase_person(stores, DataSubject(PERSON), "a request", "test", NOW)
    store_version_1(people, days[0])

    assert len(rehydrate(stores, people.activity, days[0], days[1], NOW, Span(days=1), "test")) == 1
    assert compact_dataset(stores, people.activity, "test")
    people.insert(days[1], 3, each=400)
    people.run()
    assert [unit(people, day).fingerprint.version for day in days] == [1, 2, 2]
    assert erase_person(stores, DataSubject(PERSON), "a request", "test", NOW)["complete"]
    assert [unit(people, day).fingerprint.version for day in days] == [2, 2, 2]
    assert (problems(people), people.persons_rows()) == ([], 0)


@pytest.mark.slow
def test_a_compression_that_a_release_began_is_finished(people):
    stores = people.stores
    world = people.world(people.activity)
    day = days_ago(300)
    people.insert(day)
    world.run(Transition.HOT_TO_WARM)
    columns = install.install_dataset(stores, people.activity)
    with stores.warm.transaction("hash", "the unit") as connection:
        old = fingerprint(connection, identifier(unit(people, day).location), columns, people.activity.key, 1)
    [move_id] = world.begin(Transition.COMPRESS)
    lifecycle.run_moves(stores, [move_id], NOW, "test", [MoveStep.SEAL, MoveStep.CHECK, MoveStep.COPY])
    store = "UPDATE tiering.move SET details = jsonb_set(details, '{rows}', %s) WHERE state = 'COPIED'"
    change_ledger(people, store, as_released(old))
    assert lifecycle.run_move(stores, move_id, NOW, "test").state == "COMMITTED"
    assert unit(people, day).is_compressed
