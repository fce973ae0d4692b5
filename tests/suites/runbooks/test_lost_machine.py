"""From the backup location and the key alone to a working installation, by the runbooks' printed commands."""

import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from datetime import UTC, datetime
from urllib.parse import urlsplit

import pytest
from pymongo import MongoClient

from tests.suites.runbooks.lost import ROWS, ROWS_EARLIER, assert_recovered, live_and_lose, new_directory, wait_archived
from tests.suites.runbooks.pages import Shell, follows
from tests.support.setups.installation import Installation
from tiering.embedded import Stack

pytestmark = pytest.mark.slow

LOGINS = ("TIERING_HOT_PG_URL", "TIERING_HOT_MONGO_URL", "TIERING_REDIS_URL")


@pytest.fixture(scope="module")
def lost():
    with new_directory() as directory:
        yield live_and_lose(directory)


@pytest.fixture
def machine(lost):
    """An empty directory `new`, beside a copy of the backups."""
    with new_directory() as directory:
        shutil.copytree(lost.backups, directory / "backups")
        (directory / "new").mkdir()
        yield directory


def shell_with_kit(machine, lost):
    kit = {"TIERING_BACKUP_DIR": str(machine / "backups"), "TIERING_BACKUP_KEY": lost.key}
    return Shell(machine / "new", prepared=False, variables=kit)


def kit_of(machine, lost):
    return {"/mnt/backups": machine / "backups", "KEY=…": f"KEY={lost.key}"}


def backups_since(site, since):
    listed = site.ok("backups", "--json").json["backups"]
    return {one["store"]: one["state"] for one in listed if datetime.fromisoformat(one["began_at"]) > since}


@follows("lost-machine", "Rebuild", "Verification")
def test_the_runbook_leads_from_nothing_to_a_running_platform(machine, lost):
    shell = Shell(machine / "new", prepared=False)
    site = Installation(machine / "new")
    began = datetime.now(UTC)
    shell.follow("lost-machine", "Rebuild", only=slice(2), fill=kit_of(machine, lost))
    assert not list(site.directory.iterdir()), "the dry run has written something"

    shell.follow("lost-machine", "Rebuild", only=slice(2, None))
    shell.follow("lost-machine", "Verification")

    assert_recovered(site, lost)
    assert site.tiering("stack", "status").code == 0
    for name in LOGINS:  # `assert_recovered` has logged in with the new file
        assert urlsplit(site.setting(name.removeprefix("TIERING_"))).password == urlsplit(lost.variables[name]).password
    assert site.setting("s3_secret_key") == lost.variables["TIERING_S3_SECRET_KEY"]
    assert "cron:" not in (site.directory / "prefect.yaml").read_text().partition("\ndeployments:")[2]
    assert "OWN_SETTING=7" in (site.directory / ".env").read_text()
    assert (site.directory / "uploads" / "report.txt").read_text() == "kept"
    stores = ("postgresql", "mongodb", "redis", "lake", "application_data", "configuration")
    assert backups_since(site, began) == dict.fromkeys(stores, "PROVEN")
    wait_archived(site)
    assert site.ok("backups", "--json").json["gaps"] == []
    assert site.sweep_at_once().code == 0
    assert {dataset: site.count(dataset) for dataset in ROWS} == ROWS

    assert "contains the data of an installation" in shell.run("tiering rebuild --no-start", code=1).err
    shell.run("mkdir ../second && cd ../second")
    assert "still archiving" in shell.run("tiering rebuild --no-start", code=1).err


def test_a_killed_rebuild_to_an_earlier_point_continues(machine, lost):
    shell = shell_with_kit(machine, lost)
    site = Installation(machine / "new")
    words = ["rebuild", "--to", lost.earlier.isoformat(), "--no-start"]
    stack = site.directory / ".stack"
    for sign in ("restoring/postgres/postmaster.pid", "mongo/has-user"):
        with subprocess.Popen(
            [sys.executable, "-m", "tiering.cli", *words], cwd=site.directory, env=shell.variables
        ) as run:
            while not (stack / sign).exists() and run.poll() is None:  # `wait_until` would miss a short-lived file
                with suppress(subprocess.TimeoutExpired):
                    run.wait(0.005)
            run.kill()
        assert run.returncode == -signal.SIGKILL
        assert "has not restored all stores" in site.tiering("stack", "up").err
    assert "is unfinished" in shell.run("tiering rebuild --no-start", code=2).err

    shell.run(f"tiering {' '.join(words)}")

    assert_recovered(site, lost, ROWS_EARLIER)
    site.ok("fsck", "--deep")
    assert not Stack(stack).pids("prefect")


def test_a_new_stack_that_was_backed_up_after_the_loss_is_not_rebuilt(machine, lost):
    shell = shell_with_kit(machine, lost)
    site = Installation(machine / "new")
    empty = Installation(machine / "empty")
    empty.directory.mkdir()
    kit = f"TIERING_BACKUP_DIR={machine / 'backups'}\nTIERING_BACKUP_KEY={lost.key}\n"
    empty.set_policy()
    with Stack(empty.directory / ".stack") as stack:
        stack.write_env(empty.directory / ".env")
        with (empty.directory / ".env").open("a") as file:
            file.write(kit)
        assert empty.tiering("backup", "postgresql").code == 1
        empty.ok("take-over", "--confirm", empty.tiering("take-over", "--json").json["phrase"])
        empty.ok("install")
        empty.add_bars(lost.earlier, 1)  # a server without data would get no backup
        empty.add_articles(lost.earlier, 100)
        for store in ("configuration", "lake", "mongodb", "redis", "postgresql"):
            empty.ok("backup", store, "--no-prove")
        ((stranger,),) = empty.sql("SELECT system_identifier::text FROM pg_control_system()")

    refusal = shell.run("tiering rebuild --no-start", code=1).err
    assert "--cluster" in refusal
    (cluster,) = set(re.findall(r"cluster (\d+) \(", " ".join(refusal.split()))) - {stranger}
    shell.run(f"tiering rebuild --to {lost.earlier.isoformat()} --dry-run")
    shell.run(f"tiering rebuild --cluster {cluster} --no-start")

    assert_recovered(site, lost)
    assert site.setting("s3_secret_key") == lost.variables["TIERING_S3_SECRET_KEY"]
    assert [latest["problem"] for latest in site.ok("backups", "--json").json["latest_recoverable"]] == ["", ""]


def test_lost_rows_are_counted_and_the_rest_is_back(machine, lost):
    shutil.rmtree(machine / "backups" / "catalogue" / "lake")

    done = shell_with_kit(machine, lost).run("tiering rebuild --no-start --json", code=3).json

    losses = {loss["dataset"]: loss["row_count"] for loss in done["reconciled"]["losses"]}
    assert losses == {"market_bars": 4, "news": 4, "audit_log": 5, "user_activity": 3}
    assert done["lost_rows"] == 16
    assert Installation(machine / "new").sql("SELECT count(*) FROM hot.market_bars") == [(17,)]


def test_external_servers_are_filled_if_they_are_empty(machine, lost):
    shell = shell_with_kit(machine, lost)
    site = Installation(machine / "new")
    with Stack(machine / "servers" / ".stack", {"mongo", "s3"}) as servers, MongoClient(servers.mongo.url("")) as mongo:
        given = {name: value for name, value in servers.variables().items() if "MONGO" in name or "_S3_" in name}
        shell.variables |= given
        mongo.theirs.things.insert_one({})
        assert "theirs.things" in shell.run("tiering rebuild --no-start", code=1).err
        mongo.drop_database("theirs")

        shell.run("tiering rebuild --no-start")

        assert not Stack(site.directory / ".stack").pids("mongo")
        with (site.directory / ".env").open("a") as file:
            file.writelines(f"{name}='{value}'\n" for name, value in given.items())
        assert_recovered(site, lost)


def test_bad_input_is_refused_before_anything_is_written(machine, lost):
    shell = shell_with_kit(machine, lost)
    new = machine / "new"
    assert "is recoverable from" in shell.run("tiering rebuild --to 2020-01-01T00:00Z --no-start", code=2).err
    external = "postgresql://me@127.0.0.1:1/mine"
    shell.run(f"export TIERING_HOT_PG_URL={external}")
    assert "external PostgreSQL" in shell.run("tiering rebuild --no-start", code=2).err
    shell.run("unset TIERING_HOT_PG_URL")
    assert not list(new.iterdir())
    (new / ".env").write_text(f"TIERING_HOT_PG_URL={external}\n")
    assert "may still be in use" in shell.run("tiering rebuild --no-start", code=1).err
    assert [path.name for path in new.iterdir()] == [".env"]


@follows("lost-own-servers", "Restore the configuration and PostgreSQL", "Restore the other stores", "Verification")
def test_the_runbook_for_own_servers_leads_to_working_stores(machine, lost):
    shell = Shell(machine / "new", prepared=False)
    site = Installation(machine / "new")
    servers = Stack(machine / "servers" / ".stack", {"postgres", "mongo", "redis", "s3"})
    places = kit_of(machine, lost) | {"/srv/pg/data": servers.directory / "postgres"}
    shell.follow("lost-own-servers", "Restore the configuration and PostgreSQL", fill=places)
    saved = Installation(site.directory / "saved" / "installation")
    servers.state.adopt({"postgres": urlsplit(saved.setting("hot_pg_url")).password}, {})
    servers.up()

    values = servers.variables()
    urls = {"postgresql://…": "HOT_PG_URL", "mongodb://…": "HOT_MONGO_URL", "redis://…": "REDIS_URL"}
    urls |= {"https://…": "S3_URL", "access-…": "S3_ACCESS_KEY", "secret-…": "S3_SECRET_KEY"}
    fill = {text: f"'{values[f'TIERING_{name}']}'" for text, name in urls.items()}
    shell.follow("lost-own-servers", "Restore the other stores", fill=fill)
    shell.follow("lost-own-servers", "Verification")

    settings = {name: value for name, value in shell.variables.items() if name.startswith("TIERING_")}
    (site.directory / ".env").write_text("".join(f"{name}='{value}'\n" for name, value in settings.items()))
    assert_recovered(site, lost)
