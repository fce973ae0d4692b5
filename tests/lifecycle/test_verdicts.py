"""`fsck`, `reconcile`, the scrub and a checkpoint fail where data was taken away, and name what they did not check."""

import json
from datetime import UTC, datetime

import pytest
from bson import Decimal128

from tests.support.setups.installation import Installation

NOW = datetime(2024, 6, 1, tzinfo=UTC)
OLD = datetime(2023, 1, 10, tzinfo=UTC)
CLASS = "sales: {hot_to_warm: 1mo, warm_to_cold: 5y, retention: 9y}\ndatasets: "
ENTRY = {"class": "sales", "time_column": "at", "unit": "1mo"}
NOT_NEGATIVE = {"type": "expect_column_values_to_be_between", "kwargs": {"column": "total", "min_value": 0}}


@pytest.fixture
def site(fresh_settings, tmp_path):
    return Installation.configured(fresh_settings, tmp_path)


def install(site, **entry):
    (site.directory / "deployments" / "policies.yaml").write_text(CLASS + json.dumps({"orders": ENTRY | entry}))
    site.ok("install")


def install_collection(site, totals):
    suite = {"name": "orders", "expectations": [NOT_NEGATIVE]}
    (site.directory / "deployments" / "orders.json").write_text(json.dumps(suite))
    with site.mongo() as database:
        database.orders.insert_many([{"at": NOW}, *({"at": OLD, "total": total} for total in totals)])
    install(site, collection="orders", key=["_id"], fields={"total": "double"}, suite="orders.json")


def test_a_checkpoint_that_could_read_no_value_does_not_pass(site):
    install_collection(site, [Decimal128("-5"), None])

    moved = site.tiering("run", "hot-to-warm", "--at", NOW, "--json")

    assert moved.code == 3
    assert "total has 1 value, but none of its declared type" in moved.out
    with site.mongo() as database:
        assert database.orders.count_documents({}) == 3


@pytest.mark.slow
@pytest.mark.parametrize("totals", [[None], [Decimal128("5"), 5.0]], ids=["no values", "some readable"])
def test_a_checkpoint_passes_with_missing_values(site, totals):
    install_collection(site, totals)
    site.move("orders", "hot-to-warm", at=NOW)
    assert site.sql("SELECT row_count FROM tiering.unit") == [(len(totals),)]


@pytest.mark.slow
def test_fsck_finds_a_warm_collection_that_was_emptied(site):
    install_collection(site, [1.0, 2.0])
    site.move("orders", "hot-to-warm", at=NOW)
    healthy = site.ok("fsck", "--at", NOW)
    with site.mongo("warm") as database:
        database.warm_orders.delete_many({})

    checked = site.tiering("fsck", "--at", NOW, "--json")

    assert checked.code == 3
    assert [finding["code"] for finding in checked.json["findings"]] == ["wrong_rows"]
    assert "not checked: the contents" in healthy.err


@pytest.mark.slow
@pytest.mark.parametrize(
    "sabotage", ["DROP TABLE {0}", "ALTER TABLE {0} DISABLE TRIGGER ALL; TRUNCATE {0}"], ids=["dropped", "emptied"]
)
def test_reconcile_reports_a_warm_table_that_was_lost(site, sabotage):
    site.sql("CREATE TABLE orders (id int PRIMARY KEY, at timestamptz NOT NULL); CREATE INDEX ON orders (at)")
    site.sql("INSERT INTO orders VALUES (1, %s), (2, %s), (3, %s)", (OLD, OLD, NOW))
    install(site, table="public.orders", key=["id"])
    site.move("orders", "hot-to-warm", at=NOW)
    assert "the stores agree" in site.ok("reconcile", "--at", NOW).err
    [(table,)] = site.sql("SELECT location FROM tiering.unit")
    site.sql(sabotage.format(table))

    reconciled = site.tiering("reconcile", "--at", NOW, "--json")

    assert reconciled.code == 3
    assert reconciled.json["lost_rows"] == 2
    assert site.tiering("fsck", "--at", NOW).code == 3
    assert "nothing was checked" in site.ok("scrub").err
