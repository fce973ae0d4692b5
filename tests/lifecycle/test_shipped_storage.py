"""Old rows of the shipped policy go to Glacier Instant Retrieval, and can still be queried."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.support.setups.installation import Installation


@pytest.mark.slow
def test_old_rows_are_queried_in_glacier_and_locked_objects_are_stored_once(fresh_settings, tmp_path):
    site = Installation.configured(fresh_settings, tmp_path)
    site.ok("install", "--enable-object-lock")
    now = datetime.now(UTC)  # an object store rejects a lock that has already expired
    for at in (now - timedelta(days=1200), now):
        site.add_bars(at, 3)
        site.add_articles(at, 3)
        site.add_audit_events(at, 3)
        site.sql("INSERT INTO hot.performance_metrics SELECT n, 'sharpe', %s, n FROM generate_series(1, 3) n", (at,))
    for dataset in ("market_bars", "news", "audit_log", "performance_metrics"):
        site.move(dataset, "hot-to-warm", "warm-to-cold", "archive", at=now)
        bucket = site.setting("lake_bucket")
        (version,) = site.s3().list_object_versions(Bucket=bucket, Prefix=f"lake/{dataset}/")["Versions"]
        stored = site.s3().head_object(Bucket=bucket, Key=version["Key"]).get("StorageClass", "STANDARD")
        assert stored == ("STANDARD" if dataset == "performance_metrics" else "GLACIER_IR")
        assert site.sql("SELECT storage_class FROM tiering.unit WHERE dataset = %s", (dataset,)) == [(stored,)]
        assert len(site.ok("query", f"SELECT * FROM {dataset}", "--json").json["rows"]) == 6
    site.ok("fsck", "--deep")
