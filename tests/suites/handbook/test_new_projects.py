"""The pages that begin in an empty directory print what they show."""

import pytest
from dotenv import dotenv_values
from pymongo import MongoClient

from tests.monitor.watched import list_alerts
from tests.suites.handbook.shop import EXAMPLE_URL, VAULT, open_shop
from tests.suites.runbooks.lost import new_directory
from tests.suites.runbooks.pages import Shell, code_block, follows
from tests.suites.runbooks.unscheduled import write_unscheduled_deployments
from tests.support.servers.receivers import http_receiver
from tests.support.wait import IDLE_SECONDS_MAX, wait_until
from tiering.embedded import Stack, WaitProgress
from tiering.embedded.ports import choose_port

pytestmark = pytest.mark.slow


@pytest.fixture
def directory():
    with new_directory() as parent:
        (parent / "project").mkdir()
        yield parent / "project"


@follows("../handbook/first-collection")
def test_a_collection_goes_to_the_lake_and_back(directory, fresh_settings):
    page = "../handbook/first-collection"
    shell = Shell(directory, prepared=False)
    url = fresh_settings.hot_mongo_url.get_secret_value()
    shell.follow(page, "1. Connect to your database", fill={"mongodb://owner:password@localhost:27017/shop": url})
    with MongoClient(url) as client:
        clicks = client.get_database().clicks
        before = list(clicks.find(sort=["_id"]))
        for heading in ("2. Draft a policy", "3. Move the old documents", "4. Query all documents"):
            shell.follow(page, heading)
        assert [click["_id"] for click in clicks.find(sort=["_id"])] == [click["_id"] for click in before[1440:]]
        shell.follow(page, "5. Move the documents back")
        assert list(clicks.find(sort=["_id"])) == before


def test_the_commands_of_the_readme_print_what_it_shows():
    with open_shop() as shop:
        shop.create_tables()
        before = shop.sql("SELECT * FROM orders ORDER BY id")
        # The last two commands are targets of make, which CI runs. Nobody is at a terminal here to answer the question.
        commands = {EXAMPLE_URL: shop.url, "tiering run ": "tiering run --yes "}
        shop.shell.follow("../../README", "Tiering", only=slice(-2), fill=commands)
        assert shop.sql("SELECT * FROM orders ORDER BY id") == before[1440:]
        for command in ("tiering untier orders", "tiering down"):
            shop.shell.inline("../../README", "Tiering", command)
        assert shop.sql("SELECT * FROM orders ORDER BY id") == before


@follows("../tradingagents/quickstart")
def test_the_commands_of_the_quickstart_work(directory):
    page = "../tradingagents/quickstart"
    write_unscheduled_deployments(directory)
    (directory / "bars.csv").write_text(code_block(page, "2. Load a file", "csv"))
    shell = Shell(directory, prepared=False)
    shell.follow(page, "1. Start the servers", fill={"make up": "tiering up", ". .venv/bin/activate": "true"})
    for heading in ("2. Load a file", "3. Run the moves", "4. Query all tiers"):
        shell.follow(page, heading)


@follows("../handbook/production", "1. Configure", "2. Grant the privileges", "3. Install", "4. Write the service file")
@follows("../handbook/prefect")
@follows("../handbook/monitoring")
def test_the_commands_for_going_to_production_work(fresh_settings):
    page = "../handbook/production"
    with open_shop() as shop, http_receiver() as (webhook_port, _):
        shop.create_tables()
        shell = shop.shell
        servers = {
            "postgresql://owner:password@db.example.com/shop": shop.url,
            "acme-lake": fresh_settings.lake_bucket,
            "jsons://alerts.example.com/tiering": f"json://127.0.0.1:{webhook_port}",
        }
        shell.follow(page, "1. Configure", fill=servers | shop.places(VAULT))
        # The commands above write the settings for AWS, and the test has an S3 server of its own.
        servers |= {
            "https://s3.example.com:9000": fresh_settings.s3_url,
            "=ACCESS": f"={fresh_settings.s3_access_key.get_secret_value()}",
            "=SECRET": f"={fresh_settings.s3_secret_key.get_secret_value()}",
        }
        settings = code_block(page, "1. Configure", "ini")
        for example, value in servers.items():
            settings = settings.replace(example, value)
        assert len(settings.split()) == 5
        # Other tests share the server, and so its default bucket for backups.
        (shop.directory / ".env").write_text(f"{settings}\nTIERING_BACKUP_BUCKET={fresh_settings.backup_bucket}\n")
        shell.follow(page, "2. Grant the privileges", fill={"db.example.com": f"127.0.0.1:{shop.port}"})
        shell.follow(page, "3. Install")
        shell.follow(page, "4. Write the service file")
        assert [unit.name for unit in shop.directory.glob("units/*")] == ["tiering.service"]

        # The test cannot enable the service. A heartbeat that is left from the trial must not disturb its `up`.
        shop.start_service("../handbook/drills", "Set your objectives")
        wait_until(lambda: shop.sql("SELECT 1 FROM pg_tables WHERE tablename = 'heartbeat'"), "the trial's heartbeat")
        for heading in ("Open the UI", "Run a move"):
            shell.follow("../handbook/prefect", heading)
        assert shop.sql("SELECT count(*) FROM orders") == [(1464,)]
        assert "waiting: another process" in (shop.directory / ".stack/logs/heartbeat.log").read_text()
        shop.stop_services()

        stack = Stack(shop.directory / ".stack")
        progress = WaitProgress(lambda: stack.state.pids(stack.state.processes()), idle_seconds_max=IDLE_SECONDS_MAX)
        proven = "SELECT DISTINCT store FROM tiering.backup WHERE state = 'PROVEN'"
        assert not progress.wait(lambda: len(shop.sql(proven)) == 3), "the first backups"
        shell.run("tiering backup lake")  # the first one may be older than the move
        shop.wait_archived()
        assert list_alerts(shell.run("tiering health --json", None).json) == set()
        shell.run("prefect deployment run dr-drill/tier-1 --watch")
        for heading in ("Check from a terminal", "Respond to an alert"):
            shell.follow("../handbook/monitoring", heading)
        shell.run("tiering down")


def test_up_saves_an_exported_url_so_that_a_new_terminal_finds_the_moved_rows():
    with open_shop() as shop:
        shop.create_tables()
        shop.shell.run(f"export TIERING_HOT_PG_URL={shop.url}")
        shop.shell.run("tiering init orders --older-than 6mo")
        assert not (shop.directory / ".env").exists()
        shop.shell.run("tiering up")
        assert dotenv_values(shop.directory / ".env")["TIERING_HOT_PG_URL"] == shop.url
        new_terminal = Shell(shop.directory, prepared=False)
        new_terminal.run("tiering run --yes")
        assert shop.sql("SELECT count(*) FROM orders") == [(1464,)]
        assert new_terminal.run("tiering query 'SELECT count(*) FROM orders' --json").json["rows"] == [[2904]]


def test_up_starts_to_archive_and_names_what_needs_a_restart():
    page = "../handbook/production"
    with open_shop() as shop:
        shop.create_tables()
        env_file = shop.directory / ".env"
        locations = f"TIERING_LAKE={shop.directory}/lake\nTIERING_BACKUP_DIR={shop.root}{VAULT}\n"
        env_file.write_text(f"TIERING_HOT_PG_URL={shop.url}\n{locations}")
        write_unscheduled_deployments(shop.directory)
        shop.shell.run("tiering init orders --older-than 6mo --backups")
        shop.shell.follow(page, "2. Grant the privileges", fill={"db.example.com": f"127.0.0.1:{shop.port}"})
        shop.shell.run("tiering install")
        archiving = "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'tiering' AND active"
        beating = "SELECT 1 FROM pg_tables WHERE tablename = 'heartbeat'"
        assert (shop.sql(archiving), shop.sql(beating)) == ([], [])

        shop.shell.run("tiering up")
        wait_until(lambda: shop.sql(archiving) and shop.sql(beating), "the archiver and the heartbeat")
        assert "not started" not in shop.shell.run("tiering up").err
        env_file.write_text(f"{env_file.read_text()}\nTIERING_GATEWAY_LISTEN=127.0.0.1:{choose_port({shop.port})}\n")
        assert "gateway: not started, because Tiering was already running" in shop.shell.run("tiering up").err
        shop.shell.run("tiering down")
