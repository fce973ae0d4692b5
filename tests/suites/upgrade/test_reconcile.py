"""Restores across the upgrade from 0.8.0, which recorded no history of time ranges."""

import os
import subprocess
from datetime import timedelta

import pytest

from tests.corrections.notes import COLD, DATASETS, HOT, OLDER, TABLE, TODAY, WARM, NotesInstallation, unit_of
from tests.recovery.restored_notes import (
    CARL,
    assert_exact,
    delete_in_application,
    erase,
    reconcile,
    start_from_the_bucket,
)
from tests.suites.upgrade.releases import check_out, released_python
from tests.support import undone
from tests.support.setups.installation import CommandResult

pytestmark = pytest.mark.slow

both = pytest.mark.parametrize("dataset", DATASETS)


class UpgradedInstallation(NotesInstallation):
    """Runs the commands of 0.8.0 until `is_upgraded` is set."""

    is_upgraded = False

    def tiering(self, *words):
        if self.is_upgraded:
            return super().tiering(*words)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("TIERING_")}
        environment["PYTHONPATH"] = str(check_out("ddb38ccc"))
        command = [released_python(), "-m", "tiering.cli", *map(str, words)]
        done = subprocess.run(command, cwd=self.directory, env=environment, capture_output=True, text=True, check=False)
        return CommandResult(done.returncode, done.stdout, done.stderr)

    def upgrade(self):
        assert self.sql("SELECT version_num FROM tiering.schema_version", database="warm") == [("6",)]
        self.is_upgraded = True
        self.ok("install", "--at", TODAY)


@pytest.fixture
def site(dataset, fresh_two_database_settings, tmp_path):
    return UpgradedInstallation.create(fresh_two_database_settings, tmp_path, dataset)


def restore_hot(site, dataset):
    return (undone.in_postgres if dataset == TABLE else undone.in_mongo)(site, "hot")


@both
def test_an_old_backup_of_all_databases_is_restored_after_further_moves(site, dataset):
    site.fill(dataset, (HOT, WARM, COLD, OLDER))
    site.write(dataset, [OLDER], [CARL])
    site.run(dataset, "merge")
    expected = dict(site.expected[dataset])
    warm_documents = undone.in_mongo(site, "warm")
    with undone.in_postgres(site), restore_hot(site, dataset), warm_documents:
        site.upgrade()
        site.write(dataset, [COLD, WARM], note="later")
        site.run(dataset, "merge")
        site.delete(dataset, "person = 'bert' AND ts > '2024-02-09'")
        erase(site, dataset, CARL)
    site.expected[dataset] = {key: note for key, note in expected.items() if key[0] != CARL}

    assert_exact(site, dataset)


@both
def test_an_old_backup_of_the_ledger_is_restored_after_moves_of_both_releases(site, dataset):
    site.fill(dataset, (HOT, COLD))
    with undone.in_postgres(site):
        site.fill(dataset, (WARM, OLDER))
        site.upgrade()
        site.write(dataset, [COLD, WARM], [CARL])
        site.run(dataset, "merge")

    assert_exact(site, dataset)


@pytest.mark.parametrize("dataset", [TABLE])
def test_a_later_merge_does_not_hide_the_loss_of_rows_that_the_old_release_had_swept(site, dataset):
    site.fill(dataset, (HOT,))
    with undone.in_postgres(site):
        site.fill(dataset, (WARM,))
        site.ok("sweep", "--at", TODAY + timedelta(days=30))
        site.write(dataset, [WARM], [CARL])
        site.run(dataset, "merge")
        site.upgrade()
        site.fill(dataset, (COLD,))

    done = reconcile(site)

    assert (done.code, done.json["lost_rows"]) == (3, 2)


@both
def test_only_the_returns_of_the_old_release_that_the_hot_database_lacks_are_repeated(site, dataset):
    site.fill(dataset, (HOT, WARM, COLD))
    site.write(dataset, [WARM, COLD], [CARL])
    site.run(dataset, "merge")
    site.ok("undo", unit_of(dataset, WARM), "--at", TODAY)
    delete_in_application(site, dataset, CARL)
    site.expected[dataset][CARL, COLD] = "first"
    with restore_hot(site, dataset):
        site.ok("undo", unit_of(dataset, COLD), "--at", TODAY)
        site.ok("untier", dataset, "--from", "2024-03-08", "--to", "2024-03-09")
        site.upgrade()

    assert_exact(site, dataset)


@pytest.mark.parametrize("dataset", [TABLE])
def test_a_bucket_without_a_history_reports_the_rows_that_a_delete_had_removed(site, dataset, stack):
    site.fill(dataset, (HOT, COLD, OLDER))
    site.delete(dataset, "ts < '2024-02-09'")
    site.is_upgraded = True
    start_from_the_bucket(site, dataset, stack)

    done = reconcile(site)

    assert (done.code, done.json["lost_rows"]) == (3, 2)
