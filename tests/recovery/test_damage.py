"""A damaged or deleted lake object is noticed before its last good copy goes, and is repaired or reported."""

import re
from datetime import UTC, datetime

import pytest

from tests.support import damage
from tests.support.damage import LAKE_BACKUPS, ROWS, flip_bit, reconcile, sweep, totals
from tests.support.people import EAST, WEST, MirrorRegion, erase
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation
from tests.support.setups.lake_table import outside_catalog
from tiering import errors
from tiering.access import Budgets, open_sync_access

EASY = Budgets(hot=60, warm=60, cold=60, write=60)


@pytest.fixture
def site(fresh_settings, tmp_path):
    return damage.install(without_mongo(fresh_settings), tmp_path, LAKE_BACKUPS, cold_months=1)


@pytest.fixture(scope="module")
def intact_objects(module_settings, tmp_path_factory):
    """Tier two months and sweep their sources; return the body and the metadata of each object."""
    site = damage.install(without_mongo(module_settings), tmp_path_factory.mktemp("swept"), LAKE_BACKUPS)
    sweep(site, 3)
    objects = {}
    for key in site.lake_keys():
        stored = site.s3().get_object(Bucket=module_settings.lake_bucket, Key=key)
        objects[key] = {"Body": stored["Body"].read(), "Metadata": stored["Metadata"]}
    return objects


@pytest.fixture
def shared(intact_objects, module_settings, tmp_path):
    """The module's installation with intact objects and an empty vault, for tests that change no unit."""
    settings = without_mongo(module_settings).model_copy(update={"backup_dir": tmp_path / "backups"})
    site = Installation.configured(settings, tmp_path)
    damage.set_policy(site, LAKE_BACKUPS)
    site.ok("backups", "init")
    yield site
    for key, stored in intact_objects.items():
        site.destroy_object(key)
        site.s3().put_object(Bucket=settings.lake_bucket, Key=key, **stored)
    site.ok("scrub")  # clears the damage that the ledger has recorded


def test_the_sweep_keeps_the_source_of_a_damaged_object(site):
    before = totals(site)
    flip_bit(site, site.lake_keys()[0])

    swept = sweep(site, 3).json["swept"]

    assert site.sql("SELECT count(*) FROM pg_tables WHERE schemaname = 'tier_trash'") != [(0,)]
    assert any("differs from what was written" in item["reason"] for item in swept)
    assert (reconcile(site).code, totals(site)) == (0, before)


@pytest.mark.slow
def test_the_loss_of_a_damaged_object_can_be_accepted(site):
    sweep(site, 3)
    flip_bit(site, site.lake_keys()[0])

    reported = reconcile(site)
    accepted = reconcile(site, "--accept-loss")

    assert [(ran.code, ran.json["lost_rows"]) for ran in (reported, accepted)] == [(3, 200)] * 2
    site.ok("untier", "visits")
    assert site.sql("SELECT count(*) FROM visits") == [(ROWS - 200,)]


@pytest.mark.slow
def test_an_erasure_stops_at_a_damaged_object_and_deletes_it_once_it_is_superseded(site):
    key = site.lake_keys()[0]
    flip_bit(site, key, "seen_at")

    refused = erase(site, user="user-1")
    assert (refused.code, f"scrub --object s3://{site.setting('lake_bucket')}/{key}" in refused.out) == (1, True)
    assert reconcile(site).code == 0

    assert erase(site, user="user-1").code == 0
    assert (key in site.lake_keys(), site.count("visits")) == (False, ROWS - 60)


@pytest.mark.slow
def test_reconcile_replaces_a_damaged_object_from_the_vault(shared):
    key = shared.lake_keys()[0]
    intact = damage.read(shared, key)
    shared.ok("backup", "lake", "--no-prove")
    flip_bit(shared, key)

    assert reconcile(shared).code == 0
    assert damage.read(shared, key) == intact


@pytest.mark.parametrize("column", ["amount", ""], ids=["value", "page header"])
def test_a_query_names_a_damaged_object_and_its_hint_repairs_it(shared, column):
    before = totals(shared)
    key = shared.lake_keys()[0]
    shared.ok("backup", "lake", "--no-prove")
    flip_bit(shared, key, column)

    failed = shared.tiering("query", damage.TOTALS, "--json")

    assert (failed.code, failed.json["error"]["type"]) == (1, "CorruptCopy")
    assert shared.count("visits", "seen_at >= '2025-02-01'") == ROWS - 200
    shared.ok(*re.search("`tiering (.*)`", failed.json["error"]["hint"])[1].split())
    assert totals(shared) == before


@pytest.mark.slow
def test_the_client_returns_no_values_of_a_damaged_object(shared):
    flip_bit(shared, shared.lake_keys()[0])
    with shared.entered(), open_sync_access(budgets=EASY) as access, pytest.raises(errors.CorruptCopy, match="scrub"):
        access.read("visits", datetime(2025, 1, 1, tzinfo=UTC), NOW)


@pytest.mark.slow
def test_a_large_query_explains_a_parse_error_and_refuses_recorded_damage(site):
    site.sql("ALTER TABLE visits ADD COLUMN body bytea")
    site.sql(
        """INSERT INTO visits SELECT n, 'user-1', '2025-03-10Z', abs(sin(n)),
               (SELECT string_agg(sha512((n * 100 + part)::text::bytea), '') FROM generate_series(1, 80) part)
           FROM generate_series(1001, 2000) n"""
    )
    site.ok("install", "--at", NOW)
    site.move("visits", "warm-to-cold")
    before = totals(site)
    key = site.lake_keys()[-1]
    intact = damage.read(site, key)
    assert len(intact) > 4 << 20

    flip_bit(site, key, "")
    unparsed = site.tiering("query", "SELECT sum(id) FROM visits")
    flip_bit(site, key, "")
    flip_bit(site, key)
    assert site.tiering("scrub").code == 3
    recorded = site.tiering("query", damage.TOTALS)

    assert [(ran.code, key in ran.err) for ran in (unparsed, recorded)] == [(1, True)] * 2
    site.s3().put_object(Bucket=site.setting("lake_bucket"), Key=key, Body=intact)
    assert totals(site) == before


@pytest.mark.slow
def test_a_damaged_compacted_file_gives_way_to_its_parts(fresh_settings, tmp_path):
    site = damage.install(without_mongo(fresh_settings), tmp_path)
    before = totals(site)
    site.ok("compact", "--dataset", "visits")
    [key] = [location.split("/", 3)[3] for (location,) in site.sql("SELECT location FROM tiering.joined")]
    flip_bit(site, key)

    assert totals(site) == before
    assert site.tiering("scrub").code == 3
    assert reconcile(site).code == 0
    site.ok("scrub")
    site.ok("fsck", "--deep", "--at", NOW)


@pytest.mark.slow
def test_the_scrub_reads_the_least_recently_verified_objects_within_its_budget(shared):
    first, second = shared.lake_keys()
    shared.ok("scrub", "--object", f"s3://{shared.setting('lake_bucket')}/{second}")
    shared.ok("scrub", "--object", f"s3://{shared.setting('lake_bucket')}/{first}")
    flip_bit(shared, first)

    runs = [shared.tiering("scrub", "--budget-gib", "1e-9", "--json") for _ in range(2)]

    assert [(ran.code, ran.json["read_count"]) for ran in runs] == [(0, 1), (3, 1)]
    assert [found["code"] for found in runs[1].json["damaged"]] == ["wrong_hash"]
    assert [found["code"] for found in shared.tiering("fsck", "--at", NOW, "--json").json["findings"]] == ["wrong_hash"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "is_deleted"),
    [("the vault", True), ("an older version", True), ("an older version", False), (WEST, False)],
)
def test_the_scrub_repairs_from_any_intact_copy(shared, source, is_deleted):
    key = shared.lake_keys()[0]
    bucket = shared.setting("lake_bucket")
    intact = damage.read(shared, key)
    if source == "the vault":
        shared.ok("backup", "lake", "--no-prove")
    if source == WEST:
        damage.set_policy(shared, f"regions: {{primary: {EAST}, backups: [{WEST}]}}")
        shared.s3().put_object(Bucket=MirrorRegion(shared).bucket, Key=key, Body=intact)
    if is_deleted and source == "an older version":
        shared.s3().delete_object(Bucket=bucket, Key=key)
    elif is_deleted:
        shared.destroy_object(key)
    else:
        flip_bit(shared, key, keeps_version=source == "an older version")

    planned = shared.tiering("scrub", "--dry-run", "--json")
    done = shared.tiering("scrub", "--json")

    assert [(ran.code, ran.json["damaged"][0]["repaired_from"]) for ran in (planned, done)] == [
        (3, source),
        (0, source),
    ]
    assert damage.read(shared, key) == intact
    assert shared.ok("scrub", "--json").json["damaged"] == []


@pytest.mark.slow
def test_a_backup_of_a_damaged_lake_blames_the_lake(shared):
    shared.s3().delete_object(Bucket=shared.setting("lake_bucket"), Key=shared.lake_keys()[0])
    failed = shared.tiering("backup", "lake")
    assert (failed.code, "was not in the lake bucket" in " ".join(failed.err.split())) == (1, True)


@pytest.mark.slow
def test_the_scrub_does_not_read_archived_objects(shared):
    key = shared.lake_keys()[0]
    bucket = shared.setting("lake_bucket")
    flip_bit(shared, key)
    shared.s3().put_object(Bucket=bucket, Key=key, Body=damage.read(shared, key), StorageClass="GLACIER_IR")
    report = shared.ok("scrub", "--json").json
    assert (report["read_count"], report["archived_count"]) == (1, 1)


@pytest.mark.slow
def test_the_scrub_refuses_bad_arguments(shared):
    for words in (("--budget-gib", "0"), ("--dataset", "none"), ("--object", "s3://other/x")):
        assert shared.tiering("scrub", *words).code == 2, words


@pytest.mark.slow
def test_other_engines_may_not_purge_a_table_even_one_of_an_earlier_release(shared, module_settings):
    def load():
        return outside_catalog(module_settings).load_table(("lake", "visits"))

    assert load().properties["gc.enabled"] == "false"
    load().transaction().remove_properties("gc.enabled").commit_transaction()
    shared.ok("sweep")
    assert load().properties["gc.enabled"] == "false"
