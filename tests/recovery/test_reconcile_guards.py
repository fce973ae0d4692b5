"""A reconciliation gives up no rows unasked, changes nothing in a dry run, and resumes moves only when it is done."""

from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from functools import partial

import pytest

from tests.lifecycle.few_datasets import connect_bars, prepared_bars
from tests.lifecycle.saved_stores import SavedStores
from tests.support.overwrite import put_new_version
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.postgres_backup import query
from tests.support.setups.table_dataset import NOW, days_ago
from tiering import errors
from tiering.backup.interface import RestoredStore
from tiering.erasure.api import reapply_erasures
from tiering.lifecycle.integrity import declare_divergence, find_divergences
from tiering.lifecycle.schema import read_layout
from tiering.model import StorageClass, Transition
from tiering.model.backup import StoreName
from tiering.model.reconcile import Reconciled
from tiering.model.versions import Cause, Change
from tiering.recovery import probes
from tiering.recovery.plan.reconcile import LakeObject
from tiering.recovery.reconcile import files, missing, run_reconciliation
from tiering.recovery.reconcile.lake import DatasetObjects
from tiering.recovery.reconcile.tables import TableReconcileRun, _convert_to_late_rows
from tiering.recovery.return_to_service import LiveDestinations
from tiering.stores.limits import fetch_bytes

REPLACED = Change(Cause.REPLACE)


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, without_mongo(module_settings))) as stores:
        yield stores


@pytest.fixture
def bars(request):
    """A table with one hot and one cold day."""

    def move_one_day(world):
        for days in (900, 0):
            world.insert_day(days_ago(days))
        world.run(Transition.HOT_TO_WARM)
        world.run(Transition.WARM_TO_COLD)

    with prepared_bars(request, move_one_day) as world:
        yield world


@pytest.fixture
def cold(bars):
    [record] = units(bars)
    return record


def units(bars):
    return list(bars.stores.ledger.units(bars.dataset.name))


def sql(bars, statement):
    return query(bars.settings.hot_pg_url.get_secret_value(), statement)


def reconcile(bars, **options):
    return run_reconciliation(bars.stores, NOW, "test", reapply_erasures, **options)


def start_run(bars, now=NOW, dry_run=False):
    stores = replace(bars.stores, is_reconciling=True)
    return TableReconcileRun(stores, bars.dataset, now, "test", (), dry_run, False, [], [])


def as_unknown_object(record):
    return LakeObject(record.unit, record.location, record.size_bytes, StorageClass.STANDARD, is_unknown=True)


def as_platform(bars):
    postgres = RestoredStore(StoreName.POSTGRESQL, "main", NOW, bars.settings.hot_pg_url, None, "backup")
    return probes.RestoredPlatform(bars.stores, {StoreName.POSTGRESQL: postgres}, timedelta(hours=1))


def test_a_database_without_a_ledger_is_left_alone(fresh_settings):
    with connect_bars(fresh_settings) as empty:
        assert reconcile(empty, dry_run=True) == Reconciled((), (), ())


def test_a_dry_run_repairs_nothing_and_does_not_resume_moves(bars, cold):
    bars.stores.objects.delete([bars.stores.key(cold.location)])
    declare_divergence(bars.stores, "a restore")

    assert reconcile(bars, dry_run=True).repairs

    assert units(bars) == [cold]
    assert find_divergences(bars.stores)


def test_a_dry_run_replaces_no_unit(bars, cold):
    start_run(bars, dry_run=True).replace_unit(cold.unit, None, "is hot again", REPLACED)

    assert units(bars) == [cold]


def test_a_dry_run_detaches_no_partition(bars):
    run = start_run(bars, dry_run=True)

    _convert_to_late_rows(run, {days_ago(0)})

    assert run.repairs
    assert sql(bars, "SELECT count(*) FROM hot.market_bars_late") == [(0,)]


def test_another_database_may_not_reconcile_or_recover_the_lake(bars, fresh_settings):
    settings = fresh_settings.model_copy(update={"lake_bucket": bars.settings.lake_bucket})

    with connect_bars(settings) as stranger:
        for dry_run in (True, False):
            with pytest.raises(errors.NotOwner):
                reconcile(stranger, dry_run=dry_run)
    with pytest.raises(errors.NotOwner):
        LiveDestinations(settings, frozenset({StoreName.LAKE}), None, is_waiting=False).pause_lifecycle("a restore")


def test_a_second_reconciliation_is_refused(bars):
    with bars.stores.warm.hold_session_lock("tiering.reconcile", "reconcile", ""), pytest.raises(errors.LeaseHeld):
        reconcile(bars)


def test_moves_stay_paused_after_a_restore_during_the_reconciliation(bars):
    live = LiveDestinations(bars.settings, frozenset({StoreName.LAKE}), None, is_waiting=False)
    declare_divergence(bars.stores, "a restore")

    with pytest.raises(errors.CommitConflict, match="another restore"):
        reconcile(bars, progress=lambda *_: live.pause_lifecycle("another restore"))

    assert find_divergences(bars.stores)


def test_moves_stay_paused_if_an_erasure_cannot_be_repeated(bars):
    def erase_again(*_, dry_run=False):
        if not dry_run:
            raise errors.StoreUnavailable("erase", "a person", "a store is down")
        return ["would erase a person again"]

    with pytest.raises(errors.StoreUnavailable, match="a store is down"):
        run_reconciliation(bars.stores, NOW, "test", erase_again)

    assert find_divergences(bars.stores)


@pytest.mark.parametrize("is_held", [False, True], ids=["retained", "expired-but-held"])
def test_a_unit_that_lacks_one_row_stays_until_the_loss_is_accepted(bars, cold, is_held):
    now = NOW
    if is_held:
        now += timedelta(days=20 * 365)
        bars.stores.ledger.place_hold(bars.dataset.name, cold.unit.begin, "a case", "counsel", end=cold.unit.end)
    bars.stores.objects.delete([bars.stores.key(cold.location)])
    run = start_run(bars, now)

    missing.handle_lost_object(
        run, DatasetObjects(run), cold, cold.row_count - 1, partial(run.replace_unit, cold.unit, None, "is hot again")
    )

    assert [record.location for record in units(bars)] == [cold.location]
    assert [loss.row_count for loss in run.losses] == [1]


def test_an_object_that_is_taken_back_leaves_the_trash(bars, cold):
    run = start_run(bars)
    run.replace_unit(cold.unit, None, "is hot again", REPLACED)
    assert cold.location in [item.location for item in bars.stores.ledger.trash()]

    run.replace_unit(cold.unit, cold, "is cold again", REPLACED)

    assert cold.location not in [item.location for item in bars.stores.ledger.trash()]


def test_an_object_without_the_hash_in_its_name_is_not_taken_back(bars, cold):
    key = bars.stores.key(cold.location)
    contents = fetch_bytes(bars.stores.objects, key)
    assert files.verify_object(start_run(bars), as_unknown_object(cold))
    put_new_version(bars.stores.objects, key, b"PAR2" + contents[4:])  # readers check only the magic at the end

    assert files.verify_object(start_run(bars), as_unknown_object(cold)) is None


def test_field_ids_that_a_unit_uses_are_not_replaced(bars, cold):
    run = start_run(bars)
    described = files.describe_object(run, as_unknown_object(cold))
    renumbered = tuple((field_id + 100, name, pg_type) for field_id, name, pg_type in described.columns)
    columns = read_layout(bars.stores, bars.dataset).stored

    files.seed_columns(run, [replace(described, columns=renumbered)])

    assert read_layout(bars.stores, bars.dataset).stored == columns


def test_a_restored_lake_with_a_damaged_object_fails_its_probe(bars, cold):
    key = bars.stores.key(cold.location)
    put_new_version(bars.stores.objects, key, bytes(cold.size_bytes))

    with pytest.raises(errors.FingerprintMismatch, match="market_bars"):
        probes._probe_lake(as_platform(bars))


def test_a_restored_ledger_with_an_edited_audit_row_fails_its_probe(bars):
    assert probes._probe_postgres(as_platform(bars))
    sql(bars, "ALTER TABLE tiering.audit DISABLE TRIGGER ALL")
    sql(bars, "UPDATE tiering.audit SET actor = 'nobody' WHERE audit_id = (SELECT max(audit_id) FROM tiering.audit)")

    with pytest.raises(errors.VerificationError, match="audit trail is broken"):
        probes._probe_postgres(as_platform(bars))
