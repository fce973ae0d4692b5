"""A policy of one class and one table of the user's own, on PostgreSQL and S3 alone."""

import asyncio
import re
import shutil
import subprocess
import tempfile
from datetime import timedelta
from pathlib import Path

import pytest

from deployments.runtime.first_commands import first_commands
from tests.support.setups.installation import NOW, SHIPPED, Installation, days_ago
from tiering import errors
from tiering.access import open_access
from tiering.cli.lifecycle.transitions import shown_name
from tiering.context import open_current_stores
from tiering.tradingagents.adoption.api import install_targets

POLICY = """\
telemetry: {hot_to_warm: 7d, warm_to_cold: 6mo, retention: 5y}
datasets:
  readings: {class: telemetry, time_column: ts, key: [sensor, ts], unit: 1d}
"""
WITH_SCHEMA = POLICY.replace("unit: 1d", "unit: 1d, subject: sensor, schema: sql/readings.sql")
TABLE = """CREATE TABLE hot.readings (sensor text, ts timestamptz, value float8, PRIMARY KEY (sensor, ts))
           PARTITION BY RANGE (ts); COMMENT ON TABLE hot.readings IS '100% ours'"""
POSITIONS = "  positions: {class: telemetry, time_column: ts, key: [vehicle, ts], unit: 1d, state: state}\n"


def write(site, files):
    for name, text in files.items():
        (site.directory / "deployments" / name).parent.mkdir(parents=True, exist_ok=True)
        (site.directory / "deployments" / name).write_text(text)


def hot_tables(site):
    found = "SELECT relname FROM pg_class WHERE relnamespace::regnamespace::text = 'hot' AND relkind IN ('r', 'p')"
    return {name for (name,) in site.sql(f"{found} AND NOT relispartition AND relname !~ '_sealed$'")}


@pytest.fixture
def site(fresh_settings, tmp_path):
    """Nothing is installed, and the URLs of MongoDB and Redis are empty."""
    site = Installation.configured(fresh_settings, tmp_path)
    with (tmp_path / ".env").open("a") as file:
        file.write("TIERING_HOT_MONGO_URL=\nTIERING_WARM_MONGO_URL=\nTIERING_REDIS_URL=\n")
    write(site, {"policies.yaml": POLICY})
    return site


def test_a_missing_table_is_reported_with_a_statement_that_works(site):
    write(site, {"policies.yaml": POLICY.replace("sensor", "user") + POSITIONS})
    refused = site.tiering("install")
    assert (refused.code, "hot.readings" in refused.err) == (1, True)
    assert site.sql("SELECT nspname FROM pg_namespace WHERE nspname ~ 'hot|warm|live|tier'") == []
    site.sql(re.search("`(CREATE.*?)`", refused.err)[1])
    site.ok("install")
    assert hot_tables(site) == {"readings"}


def test_a_schema_file_is_checked_and_runs_once(site):
    write(site, {"policies.yaml": WITH_SCHEMA})
    assert [site.tiering(*words).code for words in (["policies", "lint"], ["install"])] == [3, 2]
    write(site, {"sql/readings.sql": TABLE.replace("hot.", "public.")})
    assert "does not create hot.readings" in site.tiering("install").err
    assert site.sql("SELECT to_regclass('public.readings')") == [(None,)]
    write(site, {"sql/readings.sql": "CREATE TABEL"})
    assert "sql/readings.sql" in site.tiering("install").err
    write(site, {"sql/readings.sql": TABLE})
    site.ok("install")
    site.ok("install")
    assert hot_tables(site) == {"readings"}


@pytest.mark.slow
def test_trading_tables_are_created_and_seeded_only_if_the_policy_names_them(site):
    site.sql("CREATE SCHEMA hot; CREATE TABLE hot.positions (vehicle text, ts timestamptz)")
    index_bars = re.search(r"  index_bars:\n(    .*\n)+", SHIPPED.read_text())[0].replace("market_data", "telemetry")
    write(site, {"policies.yaml": POLICY.partition("  readings")[0] + index_bars + POSITIONS})
    site.ok("install")
    assert hot_tables(site) == {"index_bars", "positions"}
    site.tiering("seed", "--symbols", "1", "--days", "1")
    assert site.sql("SELECT count(*) FROM hot.positions") == [(0,)]


@pytest.mark.slow
def test_up_suggests_test_data_only_while_there_is_no_data(site, monkeypatch):
    index_bars = re.search(r"  index_bars:\n(    .*\n)+", SHIPPED.read_text())[0].replace("market_data", "telemetry")
    write(site, {"policies.yaml": POLICY.partition("  readings")[0] + index_bars})
    monkeypatch.chdir(site.directory)
    assert first_commands()[0] == "tiering install && tiering seed"
    site.ok("install")
    assert first_commands()[0] == "tiering install && tiering seed"
    monkeypatch.setenv("TIERING_PLATFORM_URL", "mongodb://127.0.0.1:1/tradingagents")
    assert first_commands()[0] == "tiering install && tiering adopt copy"
    monkeypatch.delenv("TIERING_PLATFORM_URL")
    (site.directory / "bars.csv").write_text("date,symbol,open,high,low,close,volume\n2024-01-02,SPX,1,1,1,1,1\n")
    constants = ["--set", "market=US", "--set", "timeframe=1d", "--set", "source=test"]
    site.ok("load", "bars.csv", "--dataset", "index_bars", *constants)
    assert first_commands()[0] == "tiering install"


@pytest.mark.slow
def test_documents_without_mongodb_are_reported_once(site):
    site.set_policy()
    refused = site.tiering("install")
    assert (refused.code, refused.err.count("TIERING_HOT_MONGO_URL"), hot_tables(site)) == (2, 1, set())
    site.ok("install", "--class", "market_data")
    assert len(hot_tables(site)) == 11
    remarks = site.tiering("doctor", "--json").json["remarks"]
    assert ["datasets.news" in one["text"] for one in remarks if one["server"].startswith("mongodb")] == [True]
    for words in (["plan"], ["run", "hot-to-warm"], ["fsck"], ["sweep"], ["reconcile"], ["health"]):
        assert site.tiering(*words).err.count("TIERING_HOT_MONGO_URL") <= 1, words


@pytest.mark.slow
def test_install_creates_missing_buckets_so_that_the_monitor_hears_from_s3(site):
    write(site, {"policies.yaml": WITH_SCHEMA, "sql/readings.sql": TABLE})
    for bucket in ("lake_bucket", "files_bucket", "backup_bucket"):
        site.s3().delete_bucket(Bucket=site.setting(bucket))
    health = site.tiering("health", "--json")
    assert list(health.json["silent"]) == ["s3"]
    assert health.code == 3
    site.ok("install")
    assert site.tiering("health", "--json").json["silent"] == {}
    site.ok("doctor")  # a policy without backups needs no backup bucket
    assert site.s3().get_bucket_versioning(Bucket=site.setting("lake_bucket"))["Status"] == "Enabled"
    site.ok("install", "--enable-object-lock")  # no dataset needs it
    assert site.s3().get_object_lock_configuration(Bucket=site.setting("lake_bucket"))
    buckets = [bucket["Name"] for bucket in site.s3().list_buckets()["Buckets"]]
    assert site.setting("files_bucket") not in buckets, "only datasets of files need it"


def quietly(site, *words, codes=(0,)):
    """Run a command that must say nothing about the absent servers or the trading datasets."""
    ran = site.tiering(*words)
    assert ran.code in codes, (words, ran)
    assert not re.search("(?i)mongo|redis|market|symbol|warning", ran.out + ran.err), (words, ran)
    return ran


def load_and_move(site):
    """Put three sensors into one cold, one warm and one hot unit."""
    lines = [f"{sensor},{days_ago(days).isoformat()},1.5" for days in (400, 30, 0) for sensor in "abc"]
    (site.directory / "readings.csv").write_text("\n".join(["sensor,ts,value", *lines]) + "\n")
    quietly(site, "install")
    quietly(site, "load", "readings.csv")
    for transition in ("hot-to-warm", "compress", "warm-to-cold", "merge", "archive", "expire"):
        quietly(site, "run", shown_name(transition), "--at", NOW)
    units = site.ok("explain", "readings", "--json").json["units"]
    assert [unit["tier"] for unit in units if unit["rows"] or unit["tier"] != "hot"][:2] == ["cold", "warm"]


@pytest.mark.slow
def test_every_command_works_without_mongodb_and_redis(site, caplog):
    write(site, {"policies.yaml": WITH_SCHEMA, "sql/readings.sql": TABLE})
    quietly(site, "doctor")
    load_and_move(site)
    for words in (
        *("policies lint", "doctor", "plan", "placement --apply", "explain readings --all", "compact", "sweep"),
        *("hold place readings --reason case", "hold list", "hold lift readings --reason closed", "undo"),
        *("reconcile", "fsck --deep", "backups", "backup configuration", "backup lake"),
    ):
        quietly(site, *words.split())
    assert quietly(site, "health", "--json", codes=(0, 3)).json["silent"] == {}  # this machine's disk may be full
    assert quietly(site, "monitor", "--seconds", "1", "--listen", "127.0.0.1:0", "--json").json["ringing"] == []
    deleted = quietly(site, "delete", "readings", "--where", "sensor = 'a'", "--reason", "test", "--json").json
    assert site.count("readings") == 6
    quietly(site, "undo", "--delete", deleted["number"], "--reason", "test")
    assert site.ok("erase", "--user", "b", "--reason", "request", "--json").json["complete"]
    assert site.count("readings") == 6
    assert quietly(site, "fsck", "--deep", "--json").json["clean"]
    ours = [record for record in caplog.records if record.name.startswith("tiering")]
    assert [record.getMessage() for record in ours if record.levelname in ("WARNING", "ERROR")] == []

    seeded = site.tiering("seed")
    assert (seeded.code, "no dataset of the built-in trading policy" in seeded.err) == (2, True)
    assert "the policy has no such dataset" in site.ok("warm-cache").err
    with (
        site.entered(),
        open_current_stores() as stores,
        pytest.raises(errors.BadArgument, match=r"lacks these datasets: .*news"),
    ):
        install_targets(stores)


@pytest.mark.slow
def test_the_commands_of_the_guide_to_an_own_policy_work(site):
    page = (SHIPPED.parents[1] / "docs/reference/policies.md").read_text().partition("\n## Your own policy\n")[2]
    blocks = dict(reversed(re.findall("```(yaml|sql)\n(.*?)```", page, re.DOTALL)))
    write(site, {"policies.yaml": blocks["yaml"], "readings.sql": blocks["sql"]})
    subprocess.run(re.search("printf .*", page)[0], shell=True, cwd=site.directory, check=True)
    for words in ("policies lint", "install", "load readings.csv", "run hot-to-warm", "run to-cold"):
        assert f"tiering {words}" in page
        quietly(site, *words.split())
    units = [unit for unit in site.ok("explain", "readings", "--json").json["units"] if unit["rows"]]
    assert (units[0]["unit"], [unit["tier"] for unit in units]) == ("readings/2025-01-01/g1", ["cold", "hot"])
    assert site.count("readings") == 2
    with site.entered():
        assert first_commands() == ("tiering install", "prefect deployment run 'hot-to-warm/telemetry' --watch")


@pytest.mark.slow
def test_the_client_works_without_a_cache(site):
    write(site, {"policies.yaml": WITH_SCHEMA, "sql/readings.sql": TABLE})
    load_and_move(site)

    async def use():
        async with open_access() as access:
            for sensor, mode in (("x", "real_time"), ("y", "analytical")):
                await access.write("readings", [{"sensor": sensor, "ts": NOW, "value": 2.0}], mode=mode, budget=60)
            assert (await access.read_row("readings", sensor="x", ts=NOW, budget=60))["value"] == 2.0
            assert len(await access.read("readings", days_ago(31), days_ago(1), budget=60)) == 3
            assert await access.read("readings", NOW, NOW + timedelta(hours=1), where={"sensor": "x"}, budget=60)
            with pytest.raises(errors.NotFound, match=r"market_bars.*policy file"):
                await access.recent("AAPL")

    with site.entered():
        asyncio.run(use())
    assert site.count("readings") == 11


@pytest.fixture
def place():
    """A directory that the user of PostgreSQL can enter, unlike pytest's own."""
    with tempfile.TemporaryDirectory(prefix="tiering-test-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.mark.slow
def test_the_stack_and_its_rebuild_have_two_servers_and_the_files_of_the_policy(place):
    old = Installation(place / "old")
    new = Installation(place / "new")
    policy = WITH_SCHEMA.replace("sql/", "../sql/") + "backup_strategy:\n"
    policy += "  postgresql: {full: daily 02:00 UTC, retention: 7d}\n"
    policy += "".join(f"  {store}: {{full: every 6h, retention: 7d}}\n" for store in ("lake", "configuration"))
    write(old, {"policies.yaml": policy, "../sql/readings.sql": TABLE})
    kit = f"TIERING_BACKUP_DIR={place / 'backups'}\n"
    for directory in (place / "backups", new.directory):
        directory.mkdir()
    (old.directory / ".env").write_text(kit)
    try:
        servers = old.ok("stack", "up", "--json").json["servers"]
        assert [one["server"] for one in servers] == ["postgres", "s3"]
        assert old.ok("stack", "status", "--json").json["servers"] == servers
        assert not re.search("MONGO|REDIS", (old.directory / ".env").read_text())
        assert [one["name"] for one in old.ok("secrets", "--json").json["secrets"]][:2] == ["postgres", "s3"]
        old.ok("backups", "init")
        load_and_move(old)
        for store in ("postgresql", "lake", "configuration"):
            old.ok("backup", store)
        (new.directory / ".env").write_text(f"{kit}TIERING_BACKUP_KEY={old.setting('backup_key')}\n")
    finally:
        old.ok("stack", "down")
    shutil.rmtree(old.directory)
    try:
        assert "mongo" not in new.ok("rebuild", "--no-start").err.lower()
        assert [one["server"] for one in new.ok("stack", "status", "--json").json["servers"]] == ["postgres", "s3"]
        assert (new.directory / "sql/readings.sql").read_text() == TABLE
        new.ok("policies", "lint")
        assert new.count("readings") == 9
    finally:
        new.ok("stack", "down")
