"""Numbers in `_id` and in `json` fields are compared, sorted and deleted by their value, as in a plain collection."""

import math
from decimal import Decimal
from random import Random

import pytest
from bson import Decimal128, Int64, ObjectId

from tests.query.profiling import profiled
from tests.support.seeds import choose_seed
from tests.support.setups.installation import NOW, Installation, days_ago
from tiering.context import open_current_stores
from tiering.query.api import query
from tiering.query.plan import BadQuery

pytestmark = pytest.mark.slow

POLICY = """
web: {hot_to_warm: 3mo, warm_to_cold: 1y, retention: 3y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  posts: {class: web, collection: posts, time_column: ts, unit: 1mo, key: [_id],
    fields: {n: long, items: json, price: json}}
"""
TIMES = (days_ago(600), days_ago(200), NOW)
BIG = 2**53
LONG_DECIMAL = "1.000000000000000000000000000000001"
NUMBERS = [
    *range(5, 121), 3, Int64(4), 2.0, Decimal128("1.00"), 0, -1, -12, -120, -1.5, -1.25, 2.5, 1e-7, 1e300, -1e300,
    Int64(BIG + 1), Int64(BIG + 2), float(BIG), float(2**60), Int64(2**60 + 1), Int64(2**63 - 1), Int64(-(2**63)),
    Decimal128(LONG_DECIMAL), Decimal128("1E+400"), Decimal128("100.5"), math.inf, -math.inf, math.nan,
]  # fmt: skip
OTHERS = ["7", "300", "007", "anna", ObjectId("1" * 24), ObjectId("f" * 24)]
PRICES = [9, Int64(10), 9.5, Decimal128("19.90"), Int64(BIG + 1), -3, "ten", None]


def open_posts(settings, directory, ids):
    """Tier one post for each ID, a third in each tier. The collection `plain` has the same posts."""
    site = Installation.configured(settings, directory)
    (site.directory / "deployments" / "policies.yaml").write_text(POLICY)
    posts = []
    for n, identity in enumerate(ids):
        price = PRICES[n % len(PRICES)]
        items = [{"qty": [n % 5, Int64(n % 5), float(n % 5)][n % 3], "price": price, "added": NOW}]
        posts.append({"_id": identity, "ts": TIMES[n % 3], "n": n, "items": items, "price": price})
    with site.mongo() as database:
        database.posts.insert_many(posts)
        database.plain.insert_many(posts)
    site.ok("install")
    site.move("posts", "hot-to-warm", "warm-to-cold")
    return site


@pytest.fixture(scope="module")
def site(module_settings, tmp_path_factory):
    ids = [*NUMBERS, *OTHERS]
    Random(choose_seed()).shuffle(ids)
    site = open_posts(module_settings, tmp_path_factory.mktemp("numbers"), ids)
    with site.mongo() as site.database:
        yield site


def select(site, statement, warn=pytest.fail):
    with site.entered(), open_current_stores() as stores:
        return query(stores, statement, warn=warn, is_ad_hoc=True, has_decimal_columns=True).column(0).to_pylist()


def find(site, where, order=("n", 1)):
    with site.mongo() as database:
        return [post["n"] for post in database.plain.find(where).sort([order, ("n", 1)][: 1 + (order[0] == "price")])]


CONDITIONS = {
    "_id = 3": {"_id": 3},
    "_id = '3'": {"_id": 3},
    "4 = _id": {"_id": 4},
    "_id = 7": {"_id": 7},
    """_id = '"7"'""": {"_id": "7"},
    "_id = '300'": {"_id": "300"},
    "_id = '007'": {"_id": "007"},
    f"_id = '{'1' * 24}'": {"_id": ObjectId("1" * 24)},
    "_id IN (0, 1, 2, 3, 4, 2.50, 100.5, 1e-7)": {"_id": {"$in": [0, 1, 2, 3, 4, 2.5, 100.5, 1e-7]}},
    "_id IN (1, 2.5, 0.0000001, 100.5)": {"_id": {"$in": [1, 2.5, 1e-7, 100.5]}},
    "_id IN ('3', '4', 'anna', NULL)": {"_id": {"$in": [3, 4, "anna"]}},
    "_id NOT IN (3, 7)": {"_id": {"$nin": [3, 7]}},
    "_id NOT IN (3, NULL)": {"_id": {"$in": []}},
    "_id <> 7": {"_id": {"$ne": 7}},
    "_id = 3 OR n = 0": {"$or": [{"_id": 3}, {"n": 0}]},
    "_id = 1 + 2": {"_id": 3},
    f"_id = {BIG + 1}": {"_id": BIG + 1},
    f"_id IN ({BIG}, {2**60})": {"_id": {"$in": [BIG, 2**60]}},
    f"_id = {LONG_DECIMAL}": {"_id": Decimal128(LONG_DECIMAL)},
    "_id > 100": {"_id": {"$gt": 100}},
    "NOT _id > 100": {"_id": {"$lte": 100}},
    "_id < -1.25": {"_id": {"$lt": -1.25}},
    "1 < _id AND _id <= 2": {"_id": {"$gt": 1, "$lte": 2}},
    f"_id BETWEEN {BIG + 1} AND {2**60}": {"_id": {"$gte": BIG + 1, "$lte": 2**60}},
    "_id NOT BETWEEN 9 AND 100": {"$or": [{"_id": {"$lt": 9}}, {"_id": {"$gt": 100}}]},
    "_id > 'g'": {"_id": {"$gt": "g"}},
    "_id IN (SELECT 3 UNION SELECT 7)": {"_id": {"$in": [3, 7]}},
    "if(n > 50, _id, _id) > 100": {"_id": {"$gt": 100}},
    "(n > 50) = true AND _id IS NOT NULL": {"n": {"$gt": 50}},
    "(n > 50) IN (false) AND _id IS NOT NULL": {"n": {"$lte": 50}},
    "_id = n": {"$expr": {"$eq": ["$_id", "$n"]}},
    "TRY_CAST(_id AS int) = 4": {"_id": 4},
    f"TRY_CAST(_id AS bigint) = {BIG + 1}": {"_id": BIG + 1},
    """_id = '{"$numberInt": "3"}'""": {"_id": 3},
    """_id IN ('{"$numberInt": "3"}', 4)""": {"_id": {"$in": [3, 4]}},
    "(items->0->>'qty')::int = 2": {"items.0.qty": 2},
    "(items::json->0->'qty')::int = 2": {"items.0.qty": 2},
    "(items->0->'qty') > 2": {"items.0.qty": {"$gt": 2}},
    "((items->>0)->>'qty')::int = 2": {"items.0.qty": 2},
    "json_extract_string(items, '$[0].price') = '19.90'": {"price": Decimal128("19.90")},
    f"(items->0->>'price') = '{BIG + 1}'": {"price": BIG + 1},
    "list_contains((items->>'$[*].qty')::int[], 2)": {"items.qty": 2},
    "EXISTS (FROM json_each(items) WHERE (value->>'qty')::int = 2)": {"items.qty": 2},
    "price > 9": {"price": {"$gt": 9}},
    "price = '10'": {"price": 10},
    "TRY_CAST(price AS double) BETWEEN 9.5 AND 20": {"price": {"$gte": 9.5, "$lte": 20}},
    """(items->>'$[0].qty."$numberInt"') = '2'""": {"items.0.qty": {"$eq": 2, "$type": "int"}},
    """((items->0->>'qty')->>'/$numberInt') = '2'""": {"items.0.qty": {"$eq": 2, "$type": "int"}},
    """(items->0->>'qty') = '{"$numberInt":"2"}'""": {"items.0.qty": {"$eq": 2, "$type": "int"}},
    """(items->0->'qty'->>'/$numberInt') = '2' AND (items->0->>'price') = '9'""": {
        "items.0.qty": {"$eq": 2, "$type": "int"},
        "price": 9,
    },
    "EXISTS (FROM json_each(items) WHERE (value->>'/qty/$numberLong') = '2')": {
        "items.0.qty": {"$eq": 2, "$type": "long"}
    },
}


@pytest.mark.parametrize("condition", CONDITIONS)
def test_a_condition_matches_what_mongodb_matches(site, condition):
    assert select(site, f"SELECT n FROM posts WHERE {condition} ORDER BY n") == find(site, CONDITIONS[condition])


@pytest.mark.parametrize(
    "statement",
    [
        "SELECT n FROM {} ORDER BY _id DESC",
        "WITH renamed AS (SELECT _id AS id, n FROM {}) SELECT n FROM renamed ORDER BY id DESC",
        "SELECT n, _id FROM {} UNION ALL SELECT n, _id FROM posts WHERE false ORDER BY 2 DESC",
        "SELECT unnest(list(n ORDER BY _id DESC)) FROM {}",
        "SELECT n FROM (SELECT n, rank() OVER (ORDER BY _id) AS place FROM {}) ORDER BY place DESC",
        "SELECT n FROM (SELECT unnest(ids) AS _id, generate_subscripts(ids, 1) AS place "
        "FROM (SELECT list(_id ORDER BY _id DESC) AS ids FROM {})) JOIN posts USING (_id) ORDER BY place",
    ],
)
def test_ids_sort_as_in_mongodb(site, statement):
    """An ObjectId is its text in SQL, so only one that sorts after the text IDs is included."""
    posts = f"(FROM posts WHERE _id <> '{'1' * 24}')"
    assert select(site, statement.format(posts)) == find(site, {"_id": {"$ne": ObjectId("1" * 24)}}, ("_id", -1))


def test_extremes_and_members_are_those_of_the_values(site):
    assert select(site, "SELECT max(_id) FROM posts WHERE _id < 1000") == ['{"$numberInt": "120"}']
    assert select(site, "SELECT min(_id)::int FROM posts WHERE _id > 8") == [9]
    assert select(site, "SELECT n FROM posts ORDER BY price NULLS FIRST, n") == find(site, {}, ("price", 1))
    prices = select(site, "SELECT DISTINCT items->0->>'price' FROM posts")
    assert set(prices) == {"9", "10", "9.5", "19.90", str(BIG + 1), "-3", "ten", None}
    total = sum(post["items"][0]["qty"] for post in site.database.plain.find())
    assert select(site, "SELECT sum((items->0->>'qty')::decimal(9, 1)) FROM posts") == [Decimal(total)]
    newest = select(site, "SELECT n FROM posts WHERE _id < -1 ORDER BY ts DESC, n LIMIT 99")
    assert sorted(newest) == find(site, {"_id": {"$lt": -1}})


def test_a_number_and_a_text_are_not_confused(site):
    for condition in ("_id = '7'", "_id IN ('3', '300')", "_id > '100'"):
        refused = site.tiering("query", f"SELECT n FROM posts WHERE {condition}")
        assert (refused.code, "without quotes" in refused.err) == (2, True), condition
    warnings = []
    assert select(site, "SELECT n FROM posts WHERE _id = 300", warnings.append) == []
    assert len(warnings) == 1
    assert "'300'" in warnings[0]


def test_a_statement_that_would_sort_numeric_ids_as_text_is_refused(site):
    refused = site.tiering("query", "SELECT COLUMNS('^n$'), _id FROM posts ORDER BY 2")
    assert (refused.code, "by name" in refused.err) == (2, True)


@pytest.mark.parametrize("engine", ["auto", "duckdb"])
@pytest.mark.parametrize("condition", ["_id = 3", "_id IN (3, 4)", "_id > 119 AND _id < 121", "_id = '3'"])
def test_the_command_does_not_warn_about_a_numeric_id(site, condition, engine):
    ran = site.ok("query", f"SELECT n FROM posts WHERE {condition}", "--engine", engine, "--json")
    assert ran.json["row_count"] > 0
    assert "DuckDB" not in ran.err


def test_ids_join_a_table_and_a_long_list(site):
    site.sql("CREATE TABLE likes AS SELECT post::numeric FROM unnest('{3, 2.50, 7, 300}'::numeric[]) post")
    joined = select(site, "SELECT n FROM posts JOIN likes ON _id = post ORDER BY n")
    assert joined == find(site, {"_id": {"$in": [3, 2.5, 7, 300]}})
    numbers = list(range(-5001, 5000, 2))
    listed = f"SELECT n FROM posts WHERE _id IN ({', '.join(map(str, numbers))}) ORDER BY n"
    assert select(site, listed) == find(site, {"_id": {"$in": numbers}})
    assert "_id" in site.ok("query", "EXPLAIN SELECT n FROM posts WHERE _id = 3").out


def test_mongodb_looks_up_a_numeric_id(site):
    with profiled(site.database) as totals:
        assert select(site, "SELECT count(*) FROM posts WHERE _id IN (5, 6, 8, '9')") == [4]
    assert totals["docsExamined"] <= 8


def test_text_ids_are_numbers_only_in_a_join_or_a_cast(fresh_settings, tmp_path):
    site = open_posts(fresh_settings, tmp_path, ["1", "2", "3"])
    assert select(site, "SELECT n FROM posts JOIN range(2, 9) ON _id = range ORDER BY _id") == [1, 2]
    warnings = []
    assert select(site, "SELECT n FROM posts WHERE _id > 1", warnings.append) == []
    assert "`_id::bigint`" in warnings[0]
    assert select(site, "SELECT n FROM posts WHERE _id::bigint > 1 ORDER BY n") == [1, 2]


def test_delete_removes_what_mongodb_removes(fresh_settings, tmp_path):
    site = open_posts(fresh_settings, tmp_path, [*range(1, 10), "3", "5", "12", Int64(BIG + 1), float(BIG), 101, "x"])

    def delete(condition):
        return site.tiering("delete", "posts", "--where", condition, "--reason", "test", "--yes")

    for condition in ("_id = '3'", "_id IN ('4', '5')", "TRY_CAST(_id AS int) = 3"):
        refused = delete(condition)
        assert (refused.code, """`_id = '"3"'`""" in refused.err) == (2, True), (condition, refused)
    deletes = {
        "_id = 3": {"_id": 3},
        "(_id = 3)": {"_id": 3},
        """_id = '"5"'""": {"_id": "5"},
        "_id IN ('1', '2')": {"_id": {"$in": [1, 2]}},
        f"_id = {BIG + 1}": {"_id": BIG + 1},
        "_id > 8": {"_id": {"$gt": 8}},
        "_id IN (SELECT 12)": {"_id": 12},
        """_id = '{"$numberInt": "6"}'""": {"_id": 6},
        "(items->0->>'qty')::int = 2": {"items.0.qty": 2},
    }
    for condition, where in deletes.items():
        ran = delete(condition)
        assert ran.code == 0, (condition, ran)
        with site.mongo() as database:
            database.plain.delete_many(where)
        assert select(site, "SELECT n FROM posts ORDER BY n") == find(site, {}), condition


def test_delete_does_not_compare_a_tables_numbers_as_text(fresh_settings, tmp_path):
    site = open_posts(fresh_settings, tmp_path, [1, 2, 3])
    site.sql("""CREATE TABLE likes (post int PRIMARY KEY, at timestamptz NOT NULL, score numeric);
                CREATE INDEX ON likes (at); INSERT INTO likes VALUES (1, now(), 9), (2, now(), 100)""")
    likes = "  likes: {class: web, table: public.likes, time_column: at, unit: 1mo, key: [post]}\n"
    (site.directory / "deployments" / "policies.yaml").write_text(POLICY + likes)
    site.ok("install")
    refused = site.tiering("delete", "posts", "--where", "_id IN (SELECT post FROM likes WHERE score > '50')")
    assert (refused.code, "likes.score as text" in refused.err) == (2, True)
    site.ok("delete", "posts", "--where", "_id IN (SELECT max(post) FROM likes)")
    assert select(site, "SELECT n FROM posts ORDER BY n") == [0, 2]


@pytest.mark.parametrize(
    "statement",
    [
        "SELECT greatest(_id, '9') FROM posts",
        "SELECT median(_id) FROM posts",
        "SELECT least(price, items->0->'qty') FROM posts",
        "SELECT n FROM posts JOIN (SELECT price AS _id FROM posts) b USING (_id)",
        "SELECT _id FROM posts EXCEPT SELECT '3'",
    ],
)
def test_numbers_are_not_compared_as_text(site, statement):
    with pytest.raises(BadQuery, match="as text"):
        select(site, statement)


def test_those_clauses_work_with_a_cast_and_with_other_ids(site):
    assert select(site, "SELECT median(_id::int) FROM posts WHERE _id IN (8, 9, 10)") == [9]
    assert select(site, "SELECT greatest(_id, 'b') FROM posts WHERE _id = 'anna'") == ["b"]
