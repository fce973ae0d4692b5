"""A value of another type than its field's is compared or refused in every tier, and never taken for NULL."""

import pytest

from tests.suites.upgrade.releases import check_out
from tests.support.setups.installation import NOW, Installation, days_ago
from tiering.context import open_current_stores
from tiering.query.api import query
from tiering.query.plan import BadQuery

pytestmark = pytest.mark.slow

POLICY = """
web: {hot_to_warm: 3mo, warm_to_cold: 1y, retention: 3y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  orders: {class: web, collection: orders, time_column: ts, unit: 1mo, key: [_id],
    fields: {total: long, buyer: text, city: {path: address.city, type: text}}}
"""
TIMES = {"cold": days_ago(600), "warm": days_ago(200), "hot": NOW}
CLEAN = days_ago(500)


def declare(site, policy):
    (site.directory / "deployments" / "policies.yaml").write_text(policy)


def open_orders(settings, directory, installation=Installation):
    """Each tier has a fraction in `total` and an array on the path of `city`. One cold range has neither."""
    site = installation.configured(settings, directory)
    declare(site, POLICY)
    orders = [{"_id": 0, "ts": CLEAN, "total": 9, "buyer": "ann"}]
    for at in TIMES.values():
        for total, buyer, address in ((5, "ann", {"city": "Rome"}), (7.5, "bob", None), (7, "cy", [{"city": "Rome"}])):
            orders.append({"_id": len(orders), "ts": at, "total": total, "buyer": buyer, "address": address})
    with site.mongo() as database:
        database.orders.insert_many(orders)
        database.plain.insert_many(orders)
    site.ok("install")
    site.move("orders", "hot-to-warm", "warm-to-cold")
    return site


@pytest.fixture(scope="module")
def site(module_settings, tmp_path_factory):
    return open_orders(module_settings, tmp_path_factory.mktemp("values"))


def select(site, statement):
    with site.entered(), open_current_stores() as stores:
        return query(stores, statement, warn=pytest.fail).column(0).to_pylist()


def ids(site, condition):
    return select(site, f"SELECT _id::int FROM orders WHERE {condition} ORDER BY 1")


def find(site, where):
    with site.mongo() as database:
        return sorted(database.plain.distinct("_id", where))


@pytest.mark.parametrize("tier", TIMES)
def test_a_statement_that_needs_such_a_value_is_refused(site, tier):
    for statement in (
        "SELECT sum(total) FROM orders WHERE {}",
        "SELECT * FROM orders WHERE {}",
        "SELECT _id FROM orders WHERE {} AND total > 6",
        "SELECT _id FROM orders WHERE {} AND total IS NULL",
        "SELECT _id FROM orders WHERE {} AND city = 'Rome'",
        "SELECT _id, _exact FROM orders WHERE {} AND total > 6",
        "SELECT count(_exact), sum(total) FROM orders WHERE {}",
        "SELECT total FROM orders WHERE {} AND (_exact ->> 'city') IS NULL",
    ):
        with pytest.raises(BadQuery, match="would treat it as NULL"):
            select(site, statement.format(f"ts = '{TIMES[tier]}'"))
    refused = site.tiering("delete", "orders", "--where", f"total > 6 AND ts = '{TIMES[tier]}'", "--dry-run")
    assert (refused.code, "7.5" in refused.err, "(_exact ->> 'total') IS NULL" in refused.err) == (2, True, True)


def test_other_fields_ranges_and_documents_can_be_read(site):
    assert ids(site, "buyer = 'bob'") == find(site, {"buyer": "bob"})
    assert ids(site, f"total > 6 AND ts = '{CLEAN}'") == [0]
    assert ids(site, "total > 6 AND buyer = 'cy'") == find(site, {"buyer": "cy"})
    assert select(site, "SELECT total FROM orders WHERE _id = 1") == [5]
    assert select(site, "SELECT total, _exact FROM orders WHERE _id = 2") == [None]
    assert site.ok("delete", "orders", "--where", "buyer = 'bob'", "--dry-run", "--json").json["row_count"] == 3
    assert "7.5" in site.ok("delete", "orders", "--where", "buyer = 'bob'", "--dry-run").out


def test_each_remedy_gives_the_plain_collections_result(fresh_settings, tmp_path):
    site = open_orders(fresh_settings, tmp_path)
    whole = {"total": {"$gt": 6, "$type": "int"}}
    assert ids(site, "total > 6 AND (_exact ->> 'total') IS NULL") == find(site, whole)

    field = "total_json: {path: total, type: json}"
    assert field in site.tiering("query", "SELECT sum(total) FROM orders").err
    declare(site, POLICY.replace("type: text}}", f"type: text}}, {field}}}"))
    assert ids(site, "total_json > 6") == find(site, {"total": {"$gt": 6}})
    assert select(site, "SELECT sum(total_json::double) FROM orders") == [9 + 3 * 19.5]

    with site.mongo() as database:
        database.orders.insert_one({"_id": 50, "ts": "yesterday", "total": 8})
    for words in (("query", "SELECT count(ts) FROM orders"), ("delete", "orders", "--where", "ts IS NULL", "--yes")):
        assert "`time_format`" in site.tiering(*words).err
    site.ok("delete", "orders", "--where", "total_json > 6", "--yes")
    assert ids(site, "true") == find(site, {"total": {"$lte": 6}})


def test_a_corrected_document_hides_its_moved_value(fresh_settings, tmp_path):
    site = open_orders(fresh_settings, tmp_path)
    declare(site, POLICY.replace("key: [_id],", "key: [_id], late: replace,"))
    site.ok("install")
    with site.mongo() as database:
        database.orders.insert_many({"ts": NOW} for _ in range(100))  # so that `_id`s are looked up
        for name in ("orders", "plain"):
            for order in database.plain.find({"total": 7.5}).to_list():
                database[name].replace_one({"_id": order["_id"]}, order | {"total": 1}, upsert=True)
    assert ids(site, "total > 6") == find(site, {"total": {"$gt": 6}})


def test_texts_of_a_collated_collection_are_compared_only_with_collate(fresh_settings, tmp_path):
    site = Installation.configured(fresh_settings, tmp_path)
    declare(site, POLICY.replace("total: long", "total: json"))
    with site.mongo() as database:
        orders = database.create_collection("orders", collation={"locale": "en", "strength": 2})
        orders.insert_many({"_id": n, "ts": NOW, "buyer": buyer, "total": n} for n, buyer in enumerate("aAB"))
        site.ok("install")
        for condition in ("buyer COLLATE NOCASE = 'a'", "buyer = 'a' COLLATE NOCASE", "total < 2", "total::int < 2"):
            assert ids(site, f"{condition} AND buyer IS NOT NULL") == orders.distinct("_id", {"buyer": "a"})
    assert select(site, "SELECT buyer, * FROM orders ORDER BY _id") == list("aAB")
    assert select(site, "SELECT count(buyer) FROM orders") == [3]
    assert "buyer" in select(site, "DESCRIBE orders")
    for statement in (
        "SELECT _id FROM orders WHERE buyer = 'a'",
        "SELECT _id FROM orders WHERE total::text = 'a'",
        "SELECT buyer FROM orders ORDER BY 1",
        "SELECT * FROM orders ORDER BY 4",
        "SELECT buyer AS name FROM orders ORDER BY name",
        "SELECT DISTINCT buyer FROM orders",
        "SELECT buyer, count(*) FROM orders GROUP BY ALL",
        "SELECT count(DISTINCT buyer) FROM orders",
        "SELECT count(*) FILTER (buyer = 'a') FROM orders",
        "SELECT 1 FROM orders JOIN orders b USING (buyer)",
        "SELECT buyer FROM orders UNION SELECT 'b'",
        "SELECT max(d) FROM orders o (a, b, c, d)",
    ):
        with pytest.raises(BadQuery, match="default collation"):
            select(site, statement)


class LastRelease(Installation):
    def tiering(self, *words):
        return self.run_build(check_out("e029a591b"), *words)


def test_an_array_on_a_path_is_noticed_in_a_file_that_does_not_mark_it(fresh_settings, tmp_path):
    """Release 0.9.0 wrote such files."""
    site = Installation(open_orders(fresh_settings, tmp_path, LastRelease).directory)
    site.ok("install")
    with pytest.raises(BadQuery, match="in city"):
        select(site, f"SELECT count(*) FROM orders WHERE city = 'Rome' AND ts < '{CLEAN}'")
