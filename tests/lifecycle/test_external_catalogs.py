"""The lake in a second catalog: stale entries, the sweep's refresh, other people's tables, and `lake unregister`."""

import json
import os
import sys

import pyarrow as pa
import pytest
import yaml
from pyiceberg.catalog.sql import SqlCatalog
from sqlalchemy import make_url

from tests.support.setups.installation import days_ago
from tests.support.wait import run_program

pytestmark = pytest.mark.slow

TABLE = ("lake", "market_bars")


@pytest.fixture
def catalog(site):
    properties = {
        "uri": f"sqlite:///{site.directory}/theirs.db",
        "s3.endpoint": site.setting("s3_url"),
        "s3.access-key-id": site.setting("s3_access_key"),
        "s3.secret-access-key": site.setting("s3_secret_key"),
        "s3.region": "us-east-1",
    }
    (site.directory / "home").mkdir()
    (site.directory / "home" / ".pyiceberg.yaml").write_text(yaml.safe_dump({"catalog": {"theirs": properties}}))
    site.add_bars(days_ago(0), 1)
    add_cold_day(site, 900)
    return SqlCatalog("theirs", **properties)


def add_cold_day(site, age):
    site.add_bars(days_ago(age), 5)
    site.move("market_bars", "hot-to-warm", "warm-to-cold")


def run_with_catalog(site, *words, code=0):
    """Run a command in a new process, because PyIceberg reads its configuration once."""
    command = [sys.executable, "-m", "tiering.cli", *words, "--json"]
    with site.entered():
        result = run_program(command, site.directory, {**os.environ, "PYICEBERG_HOME": str(site.directory / "home")})
    assert result.returncode == code, result.stderr
    return result.stdout and json.loads(result.stdout)


def test_sweep_refreshes_an_entry_whose_metadata_is_gone_until_it_is_unregistered(site, catalog):
    run_with_catalog(site, "lake", "register", "theirs")
    old_location = catalog.load_table(TABLE).metadata_location
    add_cold_day(site, 899)
    site.destroy_object(old_location.split("/", 3)[3])
    site.ok("sweep")  # without the catalog's configuration
    with pytest.raises(FileNotFoundError):
        catalog.load_table(TABLE)

    run_with_catalog(site, "sweep")
    assert catalog.load_table(TABLE).scan().to_arrow().num_rows == 10

    run_with_catalog(site, "lake", "unregister", "theirs")
    run_with_catalog(site, "sweep")
    assert catalog.list_tables("lake") == []
    assert site.count("market_bars") == 11


def test_another_table_of_the_same_name_is_left_alone(site, catalog):
    catalog.create_namespace("lake")
    theirs = catalog.create_table(TABLE, pa.schema({"n": pa.int64()}), location=f"file://{site.directory}/theirs")
    for command in ("register", "unregister"):
        [problem] = run_with_catalog(site, "lake", command, "theirs", code=1)["failed"]
        assert "another table" in problem
    assert catalog.load_table(TABLE).metadata_location == theirs.metadata_location
    theirs.io.delete(theirs.metadata_location)  # as if it were on another machine
    run_with_catalog(site, "lake", "unregister", "theirs", code=1)
    assert catalog.list_tables("lake") == [TABLE]


def test_the_lakes_own_catalog_is_refused(site, catalog):
    uri = make_url(site.setting("warm_pg_url")).set(drivername="postgresql+psycopg2")
    uri = uri.update_query_dict({"options": "-csearch_path=tiering"}).render_as_string(hide_password=False)
    configuration = {"catalog": {"tiering": catalog.properties | {"uri": uri}}}
    (site.directory / "home" / ".pyiceberg.yaml").write_text(yaml.safe_dump(configuration))
    run_with_catalog(site, "lake", "unregister", "tiering", code=2)
    assert site.sql("SELECT table_namespace, table_name FROM tiering.iceberg_tables") == [TABLE]
