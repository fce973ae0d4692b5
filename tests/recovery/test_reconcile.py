"""After a restore or a failover, every row that some store still has is readable again, and the rest is reported."""

import pytest

from tests.recovery.sites import CLASSES, install_only, write_policy
from tests.support import undone
from tests.support.setups.installation import NOW, days_ago

of_news = pytest.mark.parametrize("dataset", ["news"])


@pytest.fixture
def dataset():
    return "market_bars"


@pytest.fixture
def site(dataset, fresh_settings, tmp_path):
    return install_only(dataset, fresh_settings, tmp_path)


@pytest.fixture
def apart(dataset, fresh_two_database_settings, tmp_path):
    """An installation whose hot and warm tiers are separate databases."""
    return install_only(dataset, fresh_two_database_settings, tmp_path)


def reconcile(site, *options):
    return site.tiering("reconcile", "--at", NOW, "--json", *options)


def assert_whole(site, dataset, count):
    """The dataset has `count` rows, also after more moves and a sweep, and nothing is left to repair."""
    assert site.count(dataset) == count
    site.move(dataset, "hot-to-warm", "merge", "warm-to-cold")
    assert site.sweep_at_once().code == 0
    assert site.count(dataset) == count
    checked = site.tiering("fsck", "--deep", "--at", NOW, "--json")
    assert checked.code == 0, checked.out
    assert reconcile(site).json["repairs"] == []


def lose_objects(site, prefix):
    for key in site.lake_keys(prefix):
        site.destroy_object(key)


@pytest.mark.slow
@of_news
def test_a_ledger_behind_mongodb_hides_no_documents_and_the_sweep_destroys_none(site):
    site.add_articles(NOW, 10)
    site.add_articles(days_ago(400), 20)
    site.move("news", "hot-to-warm")
    site.add_articles(days_ago(20), 20)
    with undone.in_postgres(site):
        site.move("news", "hot-to-warm", "warm-to-cold")
        site.sweep_at_once()
    objects = site.lake_keys()

    asked = site.tiering("query", "SELECT count(*) FROM news", "--json")
    assert asked.code or asked.json["rows"] == [[50]], "a short answer without an error"
    site.sweep_at_once()
    assert site.lake_keys() == objects

    planned = reconcile(site, "--dry-run")
    done = reconcile(site)
    assert (done.code, done.json["lost_rows"]) == (0, 0)
    assert planned.json["repairs"] == done.json["repairs"]
    assert_whole(site, "news", 50)


@pytest.mark.slow
@of_news
def test_a_unit_whose_object_never_arrived_returns_to_its_superseded_copy(site, dataset):
    """The state after a failover to a lagging mirror, or a recovery from an inventory older than the last move."""
    site.add_articles(NOW, 10)
    site.add_articles(days_ago(900), 10)
    site.move(dataset, "hot-to-warm")
    with undone.in_lake(site):
        site.move(dataset, "warm-to-cold")

    site.sweep_at_once()
    done = reconcile(site)

    asked = site.tiering("query", f"SELECT count(*) FROM {dataset}", "--json")
    assert asked.json.get("rows") == [[20]], asked.err
    assert (done.code, done.json["lost_rows"]) == (0, 0)
    assert_whole(site, dataset, 20)


def test_the_sweep_keeps_the_source_of_a_missing_object(site):
    site.add_bars(NOW, 10)
    site.add_bars(days_ago(900), 10)
    site.move("market_bars", "hot-to-warm", "warm-to-cold")
    lose_objects(site, "lake/")

    site.sweep_at_once()

    assert site.sql("SELECT count(*) FROM pg_tables WHERE schemaname = 'tier_trash'") == [(1,)]
    assert reconcile(site).code == 0
    assert_whole(site, "market_bars", 20)


@pytest.mark.slow
def test_lost_rows_are_counted_and_fail_queries_until_the_loss_is_accepted(site):
    site.add_bars(NOW, 10)
    site.add_bars(days_ago(900), 7)
    site.move("market_bars", "hot-to-warm", "warm-to-cold")
    site.sweep_at_once()
    [key] = site.lake_keys()
    bucket = site.setting("lake_bucket")
    data = site.s3().get_object(Bucket=bucket, Key=key)["Body"].read()
    lose_objects(site, "lake/")

    for _ in range(2):
        done = reconcile(site)
        assert (done.code, done.json["lost_rows"]) == (3, 7)
        assert site.tiering("query", "SELECT count(*) FROM market_bars").code == 1
    assert reconcile(site, "--accept-loss").json["lost_rows"] == 7
    assert_whole(site, "market_bars", 10)

    site.s3().put_object(Bucket=bucket, Key=key, Body=data)
    assert reconcile(site).code == 0
    assert_whole(site, "market_bars", 17)


@pytest.mark.slow
def test_a_table_stays_at_the_restored_point_and_later_objects_are_kept_in_the_trash(site):
    site.add_bars(NOW, 10)
    site.add_bars(days_ago(900), 10)
    with undone.in_postgres(site):
        site.add_bars(days_ago(900), 5, first=100)
        site.move("market_bars", "hot-to-warm", "warm-to-cold")
    [later] = site.lake_keys()

    assert reconcile(site).code == 0
    assert_whole(site, "market_bars", 20)
    assert later in site.lake_keys()


@pytest.mark.slow
def test_a_swept_object_is_replaced_by_its_successor_with_the_columns_that_it_has(site):
    site.add_bars(NOW, 10)
    site.add_bars(days_ago(900), 10)
    site.move("market_bars", "hot-to-warm", "warm-to-cold")
    site.sweep_at_once()  # otherwise the restored database has an exact copy
    with undone.in_postgres(site):
        site.sql("ALTER TABLE hot.market_bars ADD COLUMN venue text")
        site.sql("UPDATE hot.market_bars SET venue = 'XNYS'")
        site.ok("convert", "market_bars", "--keep", "venue")
        site.add_bars(days_ago(900), 1, first=100)
        site.sql("UPDATE hot.market_bars_late SET venue = 'XNAS'")
        site.move("market_bars", "merge")
        site.sweep_at_once()

    done = reconcile(site)
    assert (done.code, done.json["lost_rows"]) == (3, 1)
    site.sql("ALTER TABLE hot.market_bars ADD COLUMN trades integer")
    site.ok("install")
    assert site.count("market_bars", "trades IS NULL") == 21
    assert_whole(site, "market_bars", 21)


@pytest.mark.slow
def test_a_unit_that_expired_after_the_restored_point_is_no_loss(site):
    site.add_bars(NOW, 10)
    site.add_bars(days_ago(4000), 10)
    write_policy(site, "market_bars", CLASSES.replace("retention: 10y", "retention: 20y"))
    site.move("market_bars", "hot-to-warm", "warm-to-cold")
    site.sweep_at_once()
    write_policy(site, "market_bars")
    with undone.in_postgres(site):
        site.move("market_bars", "expire")
        lose_objects(site, "lake/")  # as the sweep does two weeks later

    assert reconcile(site).json["losses"] == []
    assert_whole(site, "market_bars", 10)


@pytest.mark.slow
@of_news
def test_mongodb_behind_the_ledger_doubles_nothing(site):
    site.add_articles(NOW, 10)
    site.add_articles(days_ago(20), 10)
    site.add_articles(days_ago(400), 10)
    with undone.in_mongo(site):
        site.move("news", "hot-to-warm", "warm-to-cold")

    assert reconcile(site).json["losses"] == []
    assert_whole(site, "news", 30)


@pytest.mark.slow
@pytest.mark.parametrize("restored", ["hot", "warm"])
def test_one_of_two_postgresql_databases_is_restored(apart, restored):
    for age in (0, 20, 900):
        apart.add_bars(days_ago(age), 10)
    with undone.in_postgres(apart, restored):
        apart.move("market_bars", "hot-to-warm", "warm-to-cold")

    assert reconcile(apart).json["losses"] == []
    assert_whole(apart, "market_bars", 30)


@pytest.mark.slow
@of_news
def test_a_correction_outlives_a_restore_of_the_warm_mongodb(apart):
    policy = apart.directory / "deployments" / "policies.yaml"
    policy.write_text(policy.read_text().replace("late: accept", "late: replace"))
    apart.ok("install")
    apart.add_articles(NOW, 1)
    apart.add_articles(days_ago(20), 3)
    apart.move("news", "hot-to-warm")
    with undone.in_mongo(apart, "warm"):
        apart.add_articles(days_ago(20), 1)
        with apart.mongo() as database:
            database.news.update_many({}, {"$set": {"title": "corrected"}})
        apart.move("news", "merge")

    assert reconcile(apart).json["losses"] == []
    assert_whole(apart, "news", 4)
    assert apart.count("news", "title = 'corrected'") == 2


@pytest.mark.slow
@of_news
def test_documents_lost_with_both_the_ledger_and_the_lake_are_counted(site):
    site.add_articles(NOW, 10)
    site.add_articles(days_ago(400), 6)
    with undone.in_postgres(site), undone.in_lake(site):
        site.move("news", "hot-to-warm", "warm-to-cold")
        site.sweep_at_once()

    done = reconcile(site)
    assert (done.code, done.json["lost_rows"]) == (3, 6)
    assert_whole(site, "news", 10)


@pytest.mark.slow
@pytest.mark.parametrize("dataset", ["news", "market_bars"])
def test_a_missing_object_is_written_again_from_its_compacted_file(site, dataset):
    add = site.add_articles if dataset == "news" else site.add_bars
    for age in (0, 900, 901):
        add(days_ago(age), 5)
    site.move(dataset, "hot-to-warm", "warm-to-cold")
    site.ok("compact", "--dataset", dataset)
    site.sweep_at_once()
    lose_objects(site, site.lake_keys(f"lake/{dataset}/year=")[1])

    assert reconcile(site).json["losses"] == []
    assert_whole(site, dataset, 15)


@pytest.mark.slow
def test_the_lake_continues_in_a_bucket_of_another_name(site):
    site.add_bars(NOW, 10)
    site.add_bars(days_ago(900), 10)
    site.move("market_bars", "hot-to-warm", "warm-to-cold")
    old = site.setting("lake_bucket")
    new = site.setting("files_bucket")
    for key in site.lake_keys(""):
        site.s3().copy_object(Bucket=new, Key=key, CopySource={"Bucket": old, "Key": key})
    lose_objects(site, "lake/")
    with (site.directory / ".env").open("a") as settings:
        settings.write(f"TIERING_LAKE_BUCKET={new}\nTIERING_FILES_BUCKET={site.setting('backup_bucket')}\n")

    assert reconcile(site).json["losses"] == []
    assert_whole(site, "market_bars", 20)


@pytest.mark.slow
def test_a_new_database_takes_the_lake_back_without_a_column_that_was_dropped(site):
    site.sql("ALTER TABLE hot.market_bars DROP COLUMN open CASCADE")
    with undone.in_postgres(site):
        for age in (0, 900):
            site.sql(
                "INSERT INTO hot.market_bars VALUES ('S', 'US', '1d', %s, 12, 9, 11, 100, 1100, 'test')",
                (days_ago(age),),
            )
        site.move("market_bars", "hot-to-warm", "warm-to-cold")
    site.sql("DROP SCHEMA hot, warm, live, tiering, tier_trash, tiering_stage CASCADE")
    site.ok("take-over", "--confirm", site.ok("take-over", "--json").json["phrase"])
    assert "hot.market_bars does not exist" in reconcile(site).err

    site.sql(
        """CREATE TABLE hot.market_bars (symbol text, market text, timeframe text, ts timestamptz,
           high numeric(18, 8), low numeric(18, 8), close numeric(18, 8), volume bigint, amount numeric(18, 2),
           source text, PRIMARY KEY (symbol, market, timeframe, ts, source)) PARTITION BY RANGE (ts)"""
    )
    site.ok("install")
    assert site.tiering("sweep").code == 1
    assert reconcile(site).code == 0
    assert site.count("market_bars", "high = 12 AND low = 9 AND close = 11 AND source = 'test'") == 1
