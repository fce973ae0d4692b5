"""`doctor` finds today what would stop a restore tomorrow, and its remedies work."""

import json
import shutil
from contextlib import contextmanager
from pathlib import Path

import boto3
import pytest
from pydantic import SecretStr

from tests.monitor.watched import watched_project
from tests.support.servers.moto import ACCESS_KEY, SECRET_KEY, Moto
from tests.support.servers.older_postgres import older_postgres
from tests.support.servers.stock_postgres import find_fetched, on_path
from tests.support.setups.rented_postgres import run_sql
from tiering import errors
from tiering.backup.verdicts import is_inconclusive
from tiering.embedded import find_postgres_bin, scratch_redis
from tiering.monitor.plan.doctor import check_test_program

DRILL = """
backup_strategy:
  postgresql: {{full: every 1h, retention: 7d, method: {method}}}
  lake: {{full: every 1h, retention: 7d}}
disaster_recovery:
  components:
    maps: {{store: postgresql, query: "SELECT * FROM trips"}}
  tiers:
    1: {{components: [maps], rto: 1h, rpo: 2h}}
"""
TRIPS = """CREATE EXTENSION postgis; CREATE TABLE trips (id int PRIMARY KEY, route geometry);
           INSERT INTO trips VALUES (1, 'CIRCULARSTRING(0 0, 1 1, 2 0)')"""
VIEWS = """CREATE TABLE trips AS SELECT 1 AS id;
           CREATE FUNCTION count_trips() RETURNS bigint LANGUAGE sql AS 'SELECT count(*) FROM trips';
           CREATE MATERIALIZED VIEW "z stats" AS SELECT count_trips();
           CREATE MATERIALIZED VIEW a_summary AS TABLE "z stats";
           CREATE MATERIALIZED VIEW never_filled AS TABLE trips WITH NO DATA"""


@contextmanager
def own_server(settings, directory, programs, method):
    """Yield a project on a new server, and a function that gives the URLs of further databases there."""
    (directory / "shop").mkdir()
    with older_postgres(0, programs=programs) as url:
        own_settings = settings.model_copy(update={"hot_pg_url": SecretStr(url("shop"))})
        with watched_project(own_settings, directory / "shop") as project:
            project.add_settings(BACKUP_DIR=directory / "vault")
            project.write_policy(more=DRILL.format(method=method))
            yield project, url


def read_json(project, *words, code=0):
    return json.loads(project.tiering(*words, "--json", code=code).stdout)


def find_remarks(project, *topics):
    return [remark for remark in read_json(project, "doctor", code=None)["remarks"] if remark["topic"] in topics]


@pytest.fixture
def postgis():
    return Path(shutil.which("postgres-postgis") or pytest.skip("run `make engines`")).resolve().parent


@contextmanager
def installed(project, programs):
    with on_path(programs), pytest.MonkeyPatch.context() as patch:
        patch.setitem(project.variables, "PATH", f"{programs}:{project.variables['PATH']}")
        yield


@pytest.mark.slow
def test_a_missing_extension_is_named_everywhere_and_used_once_it_is_installed(fresh_settings, tmp_path, postgis):
    with own_server(fresh_settings, tmp_path, postgis, "physical") as (project, _):
        project.sql(TRIPS)
        assert "lacks postgis. Install PostgreSQL 18 with postgis" in project.tiering("install").stderr
        [remark] = find_remarks(project, "extensions")
        assert (remark["verdict"], "PostgreSQL 18 with postgis" in remark["remedy"]) == ("problem", True)

        project.tiering("heartbeat", "--seconds", "2")
        [backup] = read_json(project, "backup", "postgresql", code=3)["backups"]
        assert "public.trips" in backup["unread"][0]
        assert "INCOMPLETE" in project.tiering("backups").stdout
        assert backup["backup_id"] in find_remarks(project, "test restore")[0]["remedy"]
        drill = project.tiering("drill", "--tier", "1", "--json", code=None)
        assert drill.returncode != 0
        assert ("missing_extension" in drill.stdout, '"unavailable"' in drill.stdout) == (True, False), drill.stdout

        with installed(project, postgis):
            project.tiering("backups", "verify", backup["backup_id"], "--prove")
            assert "INCOMPLETE" not in project.tiering("backups").stdout
            assert find_remarks(project, "extensions", "test restore") == []
            project.tiering("drill", "--tier", "1")


@pytest.mark.slow
def test_logical_backups_need_the_extension_here_or_on_the_scratch_server(fresh_settings, tmp_path, postgis):
    with own_server(fresh_settings, tmp_path, postgis, "logical") as (project, url):
        project.sql("CREATE EXTENSION postgis")
        assert "postgis" not in project.tiering("install").stderr
        assert [remark["verdict"] for remark in find_remarks(project, "extensions")] == ["limit"]
        project.sql(TRIPS.partition(";")[2])
        assert [remark["verdict"] for remark in find_remarks(project, "extensions")] == ["problem"]
        with installed(project, postgis):
            assert find_remarks(project, "extensions") == []
            assert read_json(project, "backup", "postgresql")["backups"][0]["state"] == "PROVEN"
            project.add_settings(SCRATCH_PG_URL=fresh_settings.hot_pg_url.get_secret_value())
            assert "TIERING_SCRATCH_PG_URL lacks postgis" in find_remarks(project, "extensions")[0]["text"]
        project.add_settings(SCRATCH_PG_URL=url("postgres"))
        assert find_remarks(project, "extensions") == []


@pytest.mark.slow
def test_a_recovery_refreshes_a_view_or_names_it_as_doctor_has_foreseen(fresh_settings, tmp_path):
    with (
        on_path(find_fetched(15)) as programs,
        own_server(fresh_settings, tmp_path, programs, "logical") as (project, url),
        older_postgres(18, programs=find_postgres_bin()) as url_on_18,
    ):
        project.sql(VIEWS)
        project.tiering("install")
        assert read_json(project, "backup", "postgresql")["backups"][0]["unread"] == []
        recovery = project.tiering("recover", "--to", "latest", "--into", f"postgresql={url('again')}")
        assert "optional object" not in recovery.stdout + recovery.stderr
        assert run_sql(url("again"), "TABLE a_summary") == [(1,)]
        assert run_sql(url("again"), "SELECT matviewname FROM pg_matviews WHERE NOT ispopulated") == [("never_filled",)]

        # PostgreSQL 18 refreshes with a fixed search_path.
        project.add_settings(SCRATCH_PG_URL=url_on_18("postgres"))
        assert 'public."z stats"' in read_json(project, "backup", "postgresql", code=3)["backups"][0]["unread"][0]
        [remark] = find_remarks(project, "test restore")
        assert (remark["verdict"], "ALTER FUNCTION" in remark["text"]) == ("problem", True)
        summary = read_json(project, "restore", "--store", "postgresql", "--into", url_on_18("newer"))["what"]
        run_sql(url_on_18("newer"), "ALTER FUNCTION count_trips SET search_path = public")
        for statement in summary.split("`"):
            if statement.startswith("REFRESH"):
                run_sql(url_on_18("newer"), statement)
        assert run_sql(url_on_18("newer"), "TABLE a_summary") == [(1,)]


@pytest.mark.slow
def test_a_rule_that_moves_objects_to_glacier_is_reported_and_they_can_be_restored(fresh_settings, tmp_path):
    (tmp_path / "shop").mkdir()
    with (
        Moto() as moto,
        older_postgres(18, programs=find_postgres_bin()) as url,
        watched_project(
            fresh_settings.model_copy(update={"hot_pg_url": SecretStr(url("shop"))}), tmp_path / "shop"
        ) as project,
    ):
        lake = f"s3://lake?endpoint={moto.url}"
        project.add_settings(LAKE=lake, BACKUP_BUCKET="vault", S3_ACCESS_KEY=ACCESS_KEY, S3_SECRET_KEY=SECRET_KEY)
        project.write_policy(more=DRILL.format(method="logical"))
        project.tiering("install")
        project.run("--yes")
        project.tiering("backup", "postgresql")
        keys = {"aws_access_key_id": ACCESS_KEY, "aws_secret_access_key": SECRET_KEY}
        s3 = boto3.client("s3", endpoint_url=moto.url, region_name="us-east-1", **keys)

        def set_rules(storage_class, prefix=""):
            rule = {"ID": "thrift", "Status": "Enabled", "Filter": {"Prefix": prefix}}
            rule["Transitions"] = [{"Days": 30, "StorageClass": storage_class}]
            for bucket in ("lake", "vault"):
                s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
            return [(remark["server"], remark["verdict"]) for remark in find_remarks(project, "lifecycle")]

        assert set_rules("GLACIER_IR") == []
        assert set_rules("DEEP_ARCHIVE", "backups/") == [("s3/vault", "problem")]
        assert set_rules("GLACIER") == [("s3/lake", "problem"), ("s3/vault", "problem")]

        def archive(bucket, prefix):
            names = [item["Key"] for item in s3.list_objects_v2(Bucket=bucket, Prefix=prefix)["Contents"]]
            for name in names:
                s3.copy_object(Bucket=bucket, Key=name, CopySource=f"{bucket}/{name}", StorageClass="GLACIER")
            return len(names)

        archive("lake", "lake/")
        archive("lake", "iceberg/")
        assert "objects restore --dataset" in project.tiering("query", "SELECT * FROM orders", code=1).stderr
        january = read_json(project, "objects", "restore", "--dataset", "orders", "--to", "2024-02-01T00:00Z")
        files = [item["location"] for item in january["objects"] if item["location"].endswith(".parquet")]
        assert ["/joined/" in name for name in files] == [True, False], "the compacted file, and January's own"
        project.tiering("objects", "restore", "--dataset", "orders")
        project.tiering("objects", "restore", "--prefix", "lake/items/")
        assert {item["restore_state"] for item in read_json(project, "objects", "status")["objects"]} == {"AVAILABLE"}
        project.assert_same_rows()

        archived_count = archive("vault", "backups/")
        project.add_settings(HOT_PG_URL="")  # the database is lost
        restore = ("restore", "--store", "postgresql", "--into", url("again"))
        assert "objects restore --backups" in project.tiering(*restore, code=1).stderr
        waiting = read_json(project, "objects", "status", "--backups")["objects"]
        assert [item["restore_state"] for item in waiting] == [""] * archived_count
        assert len(read_json(project, "objects", "restore", "--backups")["objects"]) == archived_count
        project.tiering(*restore)
        assert run_sql(url("again"), "SELECT id FROM orders") == [(100,)]


@pytest.mark.parametrize(
    ("server", "program", "verdicts"),
    [
        ("Redis 8.10.1", ("Redis", (8, 8, 0)), ["problem"]),
        ("Redis 8.8.3", ("Redis", (8, 8, 0)), []),
        ("Redis 8.2.1", ("Redis", (8, 0, 0)), []),
        ("Redis 7.4.0", ("Valkey", (9, 0, 0)), ["problem"]),
        ("Valkey 9.0.0", ("Redis", (8, 8, 0)), []),
        ("MongoDB 9.0.1", ("MongoDB", (8, 0, 23)), ["limit"]),
        ("MongoDB 7.0.1", ("MongoDB", (8, 0, 23)), []),
    ],
)
def test_a_server_that_is_too_new_for_the_program_that_restores_it_is_reported(server, program, verdicts):
    remarks = list(check_test_program("main", server, program))
    assert [remark.verdict for remark in remarks] == verdicts
    assert all("TIERING_SERVERS_PREFER_PATH" in remark.remedy for remark in remarks)


def test_the_snapshot_of_a_newer_redis_is_not_taken_for_a_damaged_one(tmp_path):
    (tmp_path / "dump.rdb").write_bytes(b"REDIS0015\xff" + bytes(8))
    with pytest.raises(errors.TieringError, match="PREFER_PATH") as raised, scratch_redis([tmp_path / "dump.rdb"], []):
        pass
    assert is_inconclusive(raised.value)
