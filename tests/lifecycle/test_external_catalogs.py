"""The lake in a second catalog: stale entries, the sweep's refresh, other people's tables, and `lake unregister`."""

import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor

import pyarrow as pa
import pytest
import yaml
from pyiceberg.catalog.glue import GlueCatalog
from pyiceberg.catalog.sql import SqlCatalog
from sqlalchemy import make_url

from tests.lifecycle.few_datasets import SmallInstallation
from tests.support.servers.moto import Moto
from tests.support.setups.installation import days_ago

pytestmark = pytest.mark.slow

TABLE = ("lake", "market_bars")


@pytest.fixture
def site(saved_stores, tmp_path):
    def prepare(site):
        site.add_bars(days_ago(0), 1)
        add_cold_day(site, 900)

    return SmallInstallation.prepared(saved_stores, tmp_path, prepare=prepare)


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("home")


@pytest.fixture(scope="module")
def properties(module_settings, home):
    return {
        "uri": f"sqlite:///{home}/theirs.db",
        "s3.endpoint": module_settings.s3_url,
        "s3.access-key-id": module_settings.s3_access_key.get_secret_value(),
        "s3.secret-access-key": module_settings.s3_secret_key.get_secret_value(),
        "s3.region": "us-east-1",
    }


@pytest.fixture
def catalog(home, properties):
    (home / "theirs.db").unlink(missing_ok=True)
    return SqlCatalog("theirs", **properties)


@pytest.fixture(scope="module")
def run_with_catalog(module_settings, home, properties):
    """Run commands in one other process, because PyIceberg reads its configuration when it is imported."""
    uri = make_url(module_settings.warm_pg_url.get_secret_value()).set(drivername="postgresql+psycopg2")
    uri = uri.update_query_dict({"options": "-csearch_path=tiering"}).render_as_string(hide_password=False)
    catalogs = {"theirs": properties, "tiering": properties | {"uri": uri}}
    (home / ".pyiceberg.yaml").write_text(yaml.safe_dump({"catalog": catalogs}))

    def run(site, *words, code=0):
        result = process.submit(site.tiering, *words, "--json").result()
        assert result.code == code, result.err
        return result.out and result.json

    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        with pytest.MonkeyPatch.context() as environment:
            environment.setenv("PYICEBERG_HOME", str(home))
            process.submit(os.getpid).result()  # starts it
        yield run


def add_cold_day(site, age):
    site.add_bars(days_ago(age), 5)
    site.move("market_bars", "hot-to-warm", "warm-to-cold")


def test_sweep_refreshes_an_entry_whose_metadata_is_gone_until_it_is_unregistered(site, catalog, run_with_catalog):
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


def test_another_table_of_the_same_name_is_left_alone(site, catalog, run_with_catalog):
    catalog.create_namespace("lake")
    theirs = catalog.create_table(TABLE, pa.schema({"n": pa.int64()}), location=f"file://{site.directory}/theirs")
    for command in ("register", "unregister"):
        [problem] = run_with_catalog(site, "lake", command, "theirs", code=1)["failed"]
        assert "another table" in problem
    assert catalog.load_table(TABLE).metadata_location == theirs.metadata_location
    theirs.io.delete(theirs.metadata_location)  # as if it were on another machine
    run_with_catalog(site, "lake", "unregister", "theirs", code=1)
    assert catalog.list_tables("lake") == [TABLE]


def test_the_lakes_own_catalog_is_refused(site, run_with_catalog):
    run_with_catalog(site, "lake", "unregister", "tiering", code=2)
    assert site.sql("SELECT table_namespace, table_name FROM tiering.iceberg_tables") == [TABLE]


def configure(site, name, properties):
    with (site.directory / ".env").open("a") as file:
        print("\nTIERING_ICEBERG_CATALOGS=" + ",".join(f"{name}.{k}={v}" for k, v in properties.items()), file=file)


def catalog_remarks(site):
    remarks = site.tiering("doctor", "--json").json["remarks"]
    return [remark for remark in remarks if remark["topic"] == "catalog"]


def test_doctor_reports_a_catalog_that_a_worker_without_its_settings_left_behind(site, catalog, properties):
    unconfigured = (site.directory / ".env").read_text()
    configure(site, "theirs", properties)
    assert "cannot update a table in place" in site.ok("lake", "register", "theirs").err
    old_location = catalog.load_table(TABLE).metadata_location

    (site.directory / ".env").write_text(unconfigured)
    add_cold_day(site, 899)
    assert [remark["verdict"] for remark in catalog_remarks(site)] == ["not checked"]
    configure(site, "theirs", properties)
    [remark] = catalog_remarks(site)
    assert (remark["verdict"], "is behind" in remark["text"]) == ("problem", True)
    site.destroy_object(old_location.split("/", 3)[3])
    [remark] = catalog_remarks(site)
    assert (remark["verdict"], "were deleted" in remark["text"]) == ("problem", True)

    site.ok(*remark["remedy"].split("`")[1].split()[1:])
    assert catalog.load_table(TABLE).scan().to_arrow().num_rows == 10
    site.ok("sweep")
    assert [remark["verdict"] for remark in catalog_remarks(site)] == ["ok"]


def test_a_glue_table_keeps_what_its_owner_added(site, properties):
    with Moto() as moto:
        access = {"endpoint": moto.url, "region": "us-east-1", "access-key-id": "any", "secret-access-key": "any"}
        properties = {name: value for name, value in properties.items() if name != "uri"}
        properties |= {f"glue.{name}": value for name, value in access.items()}
        configure(site, "athena", properties | {"type": "glue"})
        assert "in place" not in site.ok("lake", "register", "athena").err
        catalog = GlueCatalog("athena", **properties)

        def read_entry():
            return catalog.glue.get_table(DatabaseName="lake", Name="market_bars")["Table"]

        before = read_entry()
        edited = {name: before[name] for name in ("Name", "TableType", "Parameters", "StorageDescriptor")}
        edited["Parameters"]["team"] = "research"
        edited["StorageDescriptor"]["Columns"][0]["Comment"] = "As on the exchange"
        edited["StorageDescriptor"]["Columns"][0]["Parameters"]["sensitivity"] = "low"
        catalog.glue.update_table(DatabaseName="lake", TableInput=edited | {"Description": "Prices", "Owner": "desk"})

        site.sql("ALTER TABLE hot.market_bars ADD venue text")
        add_cold_day(site, 899)
        after = read_entry()
        assert catalog.load_table(TABLE).scan().to_arrow().num_rows == 10
        assert (after["Description"], after["Owner"], after["Parameters"]["team"]) == ("Prices", "desk", "research")
        assert after["CreateTime"] == before["CreateTime"]
        columns = after["StorageDescriptor"]["Columns"]
        assert columns[0] == edited["StorageDescriptor"]["Columns"][0]
        assert "venue" in [column["Name"] for column in columns]
        assert [remark["verdict"] for remark in catalog_remarks(site)] == ["ok"]

        # An entry that names a deleted metadata file is repaired in place too.
        old_location = before["Parameters"]["metadata_location"]
        site.destroy_object(old_location.split("/", 3)[3])
        catalog.glue.update_table(DatabaseName="lake", TableInput=edited | {"Description": "Prices"})
        assert [remark["verdict"] for remark in catalog_remarks(site)] == ["problem"]
        site.ok("lake", "register", "athena")
        assert (catalog.load_table(TABLE).scan().to_arrow().num_rows, read_entry()["Description"]) == (10, "Prices")

        site.sql("ALTER TABLE hot.market_bars RENAME venue TO place")
        add_cold_day(site, 898)
        renamed = {name: read_entry()[name] for name in edited}
        by_name = {column["Name"]: column for column in renamed["StorageDescriptor"]["Columns"]}
        assert by_name["venue"]["Parameters"]["iceberg.field.id"] == by_name["place"]["Parameters"]["iceberg.field.id"]
        by_name["place"]["Comment"] = "Where it was traded"
        catalog.glue.update_table(DatabaseName="lake", TableInput=renamed)
        add_cold_day(site, 897)
        assert by_name["place"] in read_entry()["StorageDescriptor"]["Columns"]


@pytest.mark.usefixtures("catalog")
def test_an_entry_is_replaced_or_removed_only_if_needed(site, run_with_catalog):
    for command, result in (("unregister", "absent"), ("register", "registered"), ("register", "unchanged")):
        [table] = run_with_catalog(site, "lake", command, "theirs")["tables"]
        assert table["result"] == result
