"""The pages that begin in an empty directory print what they show."""

from contextlib import closing

import psycopg2
import pytest
from pymongo import MongoClient

from tests.runbooks.lost import new_directory
from tests.runbooks.pages import Shell, code_block, follows
from tests.runbooks.shop import VAULT, open_shop
from tests.runbooks.unscheduled import write_unscheduled_deployments
from tests.support.servers.receivers import http_receiver

pytestmark = pytest.mark.slow


@pytest.fixture
def directory():
    with new_directory() as parent:
        (parent / "project").mkdir()
        yield parent / "project"


@follows(
    "../getting-started/existing-collection",
    "1. Name your database",
    "2. Draft a policy",
    "3. Move the old documents",
    "4. Query all documents",
    "5. Bring them back",
)
def test_a_collection_goes_to_the_lake_and_back(directory, fresh_settings):
    page = "../getting-started/existing-collection"
    shell = Shell(directory, prepared=False)
    url = fresh_settings.hot_mongo_url.get_secret_value()
    shell.follow(page, "1. Name your database", fill={"mongodb://owner:password@localhost:27017/shop": url})
    with MongoClient(url) as client:
        clicks = client.get_database().clicks
        before = list(clicks.find(sort=["_id"]))
        for heading in ("2. Draft a policy", "3. Move the old documents", "4. Query all documents"):
            shell.follow(page, heading)
        assert {click["createdAt"].month for click in clicks.find()} == {3, 4}
        shell.follow(page, "5. Bring them back")
        assert list(clicks.find(sort=["_id"])) == before


def test_the_transcript_of_the_readme(directory, fresh_settings):
    url = fresh_settings.hot_pg_url.get_secret_value()
    shell = Shell(directory, prepared=False)
    with closing(psycopg2.connect(url)) as connection, connection.cursor() as cursor:
        connection.autocommit = True
        cursor.execute(code_block("../getting-started/existing-table", "1. Name your database", "sql"))
        place = ("../../README", "Tiering")
        # The two commands before the transcript are targets of make, which CI runs.
        shell.follow(*place, only=slice(2, -1), fill={"postgresql://owner:password@localhost:5432/shop": url})
        cursor.execute("SELECT count(*) FROM page_views")
        assert f"the table itself now has {cursor.fetchone()[0]:,} rows" in code_block(*place, "console")
        shell.follow(*place, only=slice(-1, None))
        cursor.execute("SELECT count(*) FROM page_views")
        assert cursor.fetchone() == (100_000,)


@follows(
    "../getting-started/quickstart", "1. Start the servers", "2. Load a file", "3. Run the moves", "4. Query all tiers"
)
@follows("../getting-started/prefect-ui", "Open the UI", "Run a move")
def test_the_quickstart(directory):
    page = "../getting-started/quickstart"
    write_unscheduled_deployments(directory)
    (directory / "bars.csv").write_text(code_block(page, "2. Load a file", "csv"))
    shell = Shell(directory, prepared=False)
    shell.follow(page, "1. Start the servers", fill={"make up": "tiering up", ". .venv/bin/activate": "true"})
    for heading in ("2. Load a file", "3. Run the moves", "4. Query all tiers"):
        shell.follow(page, heading)
    for heading in ("Open the UI", "Run a move"):
        shell.follow("../getting-started/prefect-ui", heading)


@follows("../guides/production", "1. Configure", "2. Install and check", "3. Start the schedules", "4. Start at boot")
def test_going_to_production(fresh_settings):
    page = "../guides/production"
    with open_shop() as shop, http_receiver() as (webhook_port, _):
        keys = {
            "TIERING_S3_ACCESS_KEY": fresh_settings.s3_access_key.get_secret_value(),
            "TIERING_S3_SECRET_KEY": fresh_settings.s3_secret_key.get_secret_value(),
        }
        shell = Shell(shop.directory, prepared=False, variables=keys)
        servers = {
            "postgresql://owner:password@db.example.com/shop": shop.url,
            "https://s3.us-east-1.amazonaws.com": fresh_settings.s3_url,
            "acme-lake": fresh_settings.lake_bucket,
            "acme-files": fresh_settings.files_bucket,
            "jsons://alerts.example.com/tiering": f"json://127.0.0.1:{webhook_port}",
        }
        shell.follow(page, "1. Configure", fill=servers | shop.places(VAULT))
        shop.extend_policy(page, "1. Configure")
        shell.follow(page, "2. Install and check")
        shell.follow(page, "3. Start the schedules")
        shell.follow(page, "4. Start at boot")
        assert shop.sql("SELECT count(*) FROM orders") == [(1464,)]
