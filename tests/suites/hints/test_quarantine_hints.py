"""The hints that end a quarantine after a damaged copy or a refused write, followed as printed."""

from datetime import UTC, datetime

import pytest

from tests.suites.hints.following import PARTITIONS, follow
from tests.support.setups.installation import NOW
from tests.support.setups.shop import write_suite
from tiering import errors
from tiering.access import open_sync_access
from tiering.context import open_current_stores
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import Transition

pytestmark = pytest.mark.slow


def run_steps(site, transition, *steps):
    """Begin the one move that is due, stop after these steps, and return its record."""
    with site.entered(), open_current_stores() as stores:
        plan = lifecycle.plan_dataset(stores, stores.policies.dataset("t"), NOW, [transition])
        (move_id,) = lifecycle.begin_moves(stores, plan)
        lifecycle.run_moves(stores, [move_id], NOW, "test", steps)
        return stores.ledger.read_move(move_id)


def test_a_copy_that_differs_from_its_source_is_made_again(create):
    site = create().tier()
    site.both("INSERT INTO t VALUES (55, '2026-01-20Z', 55, 'late')")
    move = run_steps(site, Transition.MERGE, MoveStep.SEAL, MoveStep.CHECK, MoveStep.COPY)
    site.sql(f"UPDATE {move.target} SET v = -1 WHERE id = 15", database="warm")
    follow(site, site.run("t", "merge").err, "release", UNIT="t/2026-01-01")
    site.move("t", "merge")
    assert site.count("t") == 10
    site.assert_returns()


def test_an_object_that_differs_from_the_ledger_is_archived_once_it_is_put_back(create):
    site = create(("unit: 1mo", "unit: 1mo, storage: {STANDARD_IA: 7mo}")).tier()
    (key,) = [key for key in site.lake_keys() if key.endswith(".parquet")]
    place = {"Bucket": site.setting("lake_bucket"), "Key": key}
    backup = site.s3().get_object(**place)["Body"].read()
    run_steps(site, Transition.ARCHIVE, MoveStep.SEAL)
    site.s3().put_object(**place, Body=b"somebody's")
    hint = site.run("t", "archive").err
    assert "with a backup" in hint
    site.s3().put_object(**place, Body=backup)
    follow(site, hint, "release")
    site.move("t", "archive")
    assert site.s3().head_object(**place)["StorageClass"] == "STANDARD_IA"
    site.assert_returns()


@pytest.mark.parametrize("attempt", [0, 1], ids=["first write", "repeated write"])
def test_an_archival_write_that_fails_its_checkpoint_is_corrected_and_released(create, tmp_path, attempt):
    write_suite(tmp_path / "suite.json", "v")
    entry = ("key: [id]", f"key: [id, at], suite: {tmp_path / 'suite.json'}")
    site = create(entry, key="PRIMARY KEY (id, at)", partitions=PARTITIONS).tier()
    row = {"id": 55, "at": datetime(2025, 3, 5, tzinfo=UTC), "v": -1, "owner": "new"}
    hints = []
    with site.entered(), open_sync_access() as access:
        for _ in range(attempt + 1):
            with pytest.raises(errors.VerificationError) as refusal:
                access.write("t", [row], mode="archival", budget=600)
            hints.append(refusal.value.hint)
        site.twin("INSERT INTO t VALUES (55, '2025-03-05Z', -1, 'new')")
        site.assert_same_answer("t")
        assert "docs/runbooks/quarantine.md" in hints[-1]
        [(sealed,)] = site.sql("SELECT source FROM tiering.move WHERE state = 'QUARANTINED'", database="warm")
        site.sql(f"""ALTER TABLE {sealed} DISABLE TRIGGER sealed_rows; UPDATE {sealed} SET v = 55 WHERE id = 55;
                     ALTER TABLE {sealed} ENABLE TRIGGER sealed_rows""")
        site.twin("UPDATE t SET v = 55 WHERE id = 55")
        follow(site, hints[-1], "release")
        access.write("t", [row | {"v": 55}], mode="archival", budget=600)
    assert len(set(hints)) == attempt + 1
    assert site.count("t") == 10
    site.assert_returns()
