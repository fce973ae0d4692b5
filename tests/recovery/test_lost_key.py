"""The backup key is lost, and the runbook's new one is the only key."""

import re
from base64 import b64encode

import pytest

from tests.support.setups.archived import archived, set_key
from tests.support.setups.installation import Installation
from tests.support.setups.postgres_backup import drop_spare_databases
from tests.support.wait import wait_until

pytestmark = pytest.mark.slow

NEW_KEY = b64encode(b"n" * 32).decode()
STORES = ("lake", "postgresql", "mongodb", "configuration")


def backup_keys(site, prefix=""):
    pages = site.s3().get_paginator("list_objects_v2").paginate(Bucket=site.setting("backup_bucket"), Prefix=prefix)
    return {item["Key"] for page in pages for item in page.get("Contents", []) if not item["Key"].startswith("lease/")}


def archive_an_article(site, number):
    before = backup_keys(site, "log/mongodb/")
    with site.streaming(), site.streaming("mongodb") as is_running, site.mongo() as database:
        database.notes.insert_one({"_id": number})
        wait_until(lambda: is_running(None) and backup_keys(site, "log/mongodb/") - before, "the oplog is archived")
        return site.insert(number), site.insert(number + 1)


def test_backups_go_on_under_a_new_key_and_the_old_ones_wait_for_theirs(caplog):
    with archived("mongo") as site:
        site.ok("install", "--class", "audit_logs")
        drop_spare_databases(site.stack, ("template0",))
        site.s3().put_object(Bucket=site.setting("lake_bucket"), Key="kept/object", Body=b"x" * 1000)
        with site.streaming():
            site.ok("backup", "postgresql", "--no-prove")
            at = site.insert(1)
            _ = site.insert(2)
        assert site.recover(at).code == 0
        drop_spare_databases(site.stack, ("prefect", "trading_warm"))
        for store in ("lake", "mongodb", "configuration"):
            site.ok("backup", store, "--no-prove")
        before_loss, _ = archive_an_article(site, 10)
        old_key = site.setting("backup_key")
        old_objects = backup_keys(site)

        set_key(site, NEW_KEY)

        taken = {store: site.tiering("backup", store) for store in STORES}
        assert {store: ran.err for store, ran in taken.items() if ran.code} == {}
        archive_an_article(site, 20)
        assert site.ids_at("latest") == {1, 10, 11, 20, 21}
        caplog.clear()
        listed = site.ok("backups", "--json").json
        # One of each of the four stores, and the one with which the recovery ended.
        assert ["skipping 5 backups" in record.getMessage() for record in caplog.records] == [True]
        assert (listed["gaps"], [one["problem"] for one in listed["latest_recoverable"]]) == ([], ["", ""])
        assert {one["state"] for one in site.ok("backups", "verify", "--json").json["backups"]} == {"PROVEN"}
        site.ok("restore", "--store", "mongodb", "--into", site.setting("hot_mongo_url"), "--overwrite")
        with site.mongo() as database:
            assert database.notes.distinct("_id") == [10, 20]
        # An archiver that runs for long enough deletes the WAL objects that a larger one contains.
        old_objects -= {key for key in old_objects - backup_keys(site) if key.startswith("log/postgresql/")}
        site.ok("backups", "retention", "--apply")
        assert old_objects <= backup_keys(site)

        set_key(site, f"{NEW_KEY},{old_key}")
        assert site.ids_at(before_loss) == {1, 10}
        assert site.ids_at("latest") == {1, 10, 11, 20, 21}

        set_key(site, NEW_KEY)
        site.ok("backups", "retention", "--apply", "--expire-unreadable")
        assert [one["state"] for one in site.ok("backups", "--json").json["backups"]] == ["PROVEN"] * len(STORES)


def test_restore_needs_only_the_recovery_kit(fresh_settings, tmp_path):
    site = Installation.configured(fresh_settings, tmp_path)
    site.ok("backup", "configuration", "--no-prove")
    file = site.directory / ".env"
    file.write_text("\n".join(line for line in file.read_text().splitlines() if re.match("TIERING_(S3|BACKUP)_", line)))

    ran = site.tiering("restore", "--store", "configuration", "--into", tmp_path / "restored")

    assert (tmp_path / "restored" / "policies.yaml").exists(), ran.err
    assert len(site.ok("backups", "--json").json["backups"]) == 1
