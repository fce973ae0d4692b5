"""Old rows of the shipped policy go to Glacier Instant Retrieval, and can still be queried."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.lifecycle.few_datasets import SmallInstallation
from tests.support.servers.http_proxy import Answer, http_proxy
from tests.support.setups.installation import NOW, days_ago


@pytest.mark.slow
def test_old_rows_are_queried_in_glacier_and_locked_objects_are_stored_once(fresh_settings, tmp_path):
    datasets = ("market_bars", "news", "audit_log", "performance_metrics")
    site = SmallInstallation.configured(fresh_settings, tmp_path, *datasets)
    site.ok("install", "--enable-object-lock")
    now = datetime.now(UTC)  # an object store rejects a lock that has already expired
    for at in (now - timedelta(days=1200), now):
        site.add_bars(at, 3)
        site.add_articles(at, 3)
        site.add_audit_events(at, 3)
        site.sql("INSERT INTO hot.performance_metrics SELECT n, 'sharpe', %s, n FROM generate_series(1, 3) n", (at,))
    for dataset in datasets:
        site.move(dataset, "hot-to-warm", "warm-to-cold", "archive", at=now)
        bucket = site.setting("lake_bucket")
        (version,) = site.s3().list_object_versions(Bucket=bucket, Prefix=f"lake/{dataset}/")["Versions"]
        stored = site.s3().head_object(Bucket=bucket, Key=version["Key"]).get("StorageClass", "STANDARD")
        assert stored == ("STANDARD" if dataset == "performance_metrics" else "GLACIER_IR")
        assert site.sql("SELECT storage_class FROM tiering.unit WHERE dataset = %s", (dataset,)) == [(stored,)]
        assert len(site.ok("query", f"SELECT * FROM {dataset}", "--json").json["rows"]) == 6
    site.ok("fsck", "--deep")


@pytest.mark.slow
def test_a_store_without_storage_classes_holds_up_no_other_move(fresh_settings, tmp_path):
    def answer_like_minio(request):
        if "x-amz-storage-class" in request.headers:
            return Answer(400, b"<Error><Code>InvalidStorageClass</Code></Error>")
        return None

    with http_proxy(fresh_settings.s3_url, answer_like_minio) as url:
        site = SmallInstallation.configured(fresh_settings.model_copy(update={"s3_url": url}), tmp_path)
        site.ok("install", "--enable-object-lock")
        for at in (days_ago(1200), NOW):
            site.add_bars(at, 3)
        site.move("market_bars", "hot-to-warm", "warm-to-cold")
        refused = site.tiering("run", "storage-class", "--dataset", "market_bars", "--at", NOW)
        assert refused.code
        assert "remove `storage`" in " ".join((refused.out + refused.err).split())

        site.add_bars(days_ago(1200), 1, first=3)
        site.move("market_bars", "merge")
        assert site.sql("SELECT row_count, storage_class FROM tiering.unit") == [(4, "STANDARD")]
        assert site.tiering("run", "storage-class", "--dataset", "market_bars", "--at", NOW).code
        site.set_policy(("    storage: {GLACIER_IR: 3y}\n", ""))
        site.move("market_bars", "archive")
        assert site.sweep_at_once().code == 0
        site.ok("fsck", "--deep")
        assert site.count("market_bars", "close > 0") == 7
