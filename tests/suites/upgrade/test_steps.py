"""The numbered upgrade steps run by themselves after a migration, and again after a restore."""

import pytest

from tests.support.setups.few_datasets import FewDatasets

pytestmark = pytest.mark.slow

OLD_SIGNPOST = """CREATE FUNCTION tiering."run `tiering migration begin` first"(mood) RETURNS void LANGUAGE sql AS ''"""
OLD_ERASURE = """INSERT INTO tiering.erasure (salt, subject_hash, reason, asked_by, state)
                 VALUES ('salt', 'a hash', 'a request', 'test', 'DONE')"""


@pytest.fixture
def site(fresh_two_database_settings, tmp_path):
    site = FewDatasets.on(fresh_two_database_settings, tmp_path, "market_bars")
    site.sql(f"CREATE TYPE mood AS ENUM ('calm'); {OLD_SIGNPOST}")
    return site


def signposts(site):
    return [name for (name,) in site.sql("SELECT proname FROM pg_proc WHERE proname LIKE 'run `%%'")]


def pending_steps(site):
    return [number for (number,) in site.sql("TABLE tiering.pending_step ORDER BY 1", database="warm")]


def test_the_first_operation_runs_the_steps_and_a_failed_step_stays_pending(site):
    site.sql(OLD_ERASURE, database="warm")
    site.sql("UPDATE tiering.schema_version SET version_num = '7'", database="warm")
    site.ok("sweep", "--dry-run")
    assert pending_steps(site) == [1, 2, 3]

    site.sql("""CREATE VIEW obstacle AS SELECT tiering."run `tiering migration begin` first"('calm') IS NULL""")
    assert site.tiering("sweep").code == 1
    assert pending_steps(site) == [3]
    site.sql("DROP VIEW obstacle")
    site.ok("sweep")

    assert pending_steps(site) == []
    assert signposts(site) == []
    bucket = site.setting("lake_bucket")
    assert site.s3().list_objects_v2(Bucket=bucket, Prefix="compliance/erasures/")["KeyCount"] == 1


def test_install_converts_what_a_restore_of_another_store_has_brought_back(site):
    site.ok("sweep")
    assert signposts(site) == ["run `tiering migration begin` first"]
    site.ok("install")
    assert signposts(site) == []
