"""The sweep destroys a superseded copy only if the unit's present copy exists."""

import pytest

from tests.lifecycle.few_datasets import SmallInstallation
from tests.support.damage import flip_bit
from tests.support.setups.installation import NOW, days_ago


def lose(site, prefix, suffix=""):
    for key in site.lake_keys(prefix):
        if key.endswith(suffix):
            site.s3().delete_object(Bucket=site.setting("lake_bucket"), Key=key)


def move_bars(site):
    for dataset in site.datasets:
        site.add_bars(NOW, 1, dataset)
        site.add_bars(days_ago(1500), 10, dataset)
        site.move(dataset, "hot-to-warm", "warm-to-cold")


def trashed(site):
    return [
        name.split("_bars")[0]
        for (name,) in site.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'tier_trash'")
    ]


@pytest.fixture
def site(saved_stores, tmp_path):
    return SmallInstallation.prepared(saved_stores, tmp_path, "market_bars", "index_bars", prepare=move_bars)


@pytest.mark.parametrize(
    "lost",
    [("lake/market_bars/", ""), pytest.param(("iceberg/market_bars/", ".avro"), marks=pytest.mark.slow)],
    ids=["data file", "manifests"],
)
def test_a_table_stays_in_the_trash_while_the_lake_lacks_its_successor(site, lost):
    lose(site, *lost)
    swept = site.sweep_at_once()
    assert trashed(site) == ["market"]
    assert "market_bars" in swept.out + swept.err


@pytest.mark.slow
def test_documents_stay_in_mongodb_while_the_lake_lacks_their_successor(fresh_settings, tmp_path):
    site = SmallInstallation.on(fresh_settings, tmp_path, "news")
    site.add_articles(NOW, 10)
    site.add_articles(days_ago(400), 10)
    site.move("news", "hot-to-warm", "warm-to-cold")
    lose(site, "lake/news/")
    swept = site.sweep_at_once()
    with site.mongo() as database:
        names = [name for name in database.list_collection_names() if "news" in name]
        assert sum(database[name].count_documents({}) for name in names) == 20
    assert [one["reason"].endswith("is missing") for one in swept.json["swept"] if one["is_kept"]] == [True]


@pytest.mark.slow
def test_an_unknown_object_stays_while_a_unit_of_its_dataset_is_missing(site):
    site.sweep_at_once()
    (key,) = site.lake_keys("lake/market_bars/")
    bucket = site.setting("lake_bucket")
    renamed = key.replace("-g1-", "-g2-")
    site.s3().copy_object(Bucket=bucket, Key=renamed, CopySource={"Bucket": bucket, "Key": key})
    site.s3().delete_object(Bucket=bucket, Key=key)
    site.sweep_at_once()
    assert site.lake_keys("lake/market_bars/") == [renamed]


def test_an_unknown_object_stays_while_a_unit_of_its_dataset_is_damaged(site):
    (key,) = site.lake_keys("lake/market_bars/")
    bucket = site.setting("lake_bucket")
    intact_key = key.replace("-g1-", "-g2-")
    site.s3().copy_object(Bucket=bucket, Key=intact_key, CopySource={"Bucket": bucket, "Key": key})
    flip_bit(site, key, column="")
    site.tiering("scrub")

    site.sweep_at_once()

    assert intact_key in site.lake_keys("lake/market_bars/")
