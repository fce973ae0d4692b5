"""Migrations that change values, and `tiering convert`. The oracle is a twin table that gets the same statements."""

import shlex

import pytest

from tests.support.setups.installation import NOW
from tests.support.setups.shop import FAMILY, OrdersInstallation
from tiering.stores.postgres.rows.sealed import allow_writes

slow = pytest.mark.slow

TABLE = """
CREATE TYPE st AS ENUM ('new', 'done');
CREATE TYPE pair AS (a int, b text);
CREATE TABLE t (id int NOT NULL, at {time} NOT NULL, v int, s st, tags st[], p pair, doc json, seen timestamp,
                price numeric(32, 8), ratio numeric, note text, PRIMARY KEY (id, at)) {partitions};
INSERT INTO t
SELECT n, ('{{2025-01-01Z,2026-01-01Z,2026-06-01Z}}'::timestamptz[])[1 + n / 40] + n % 40 * interval '1h', n,
       (enum_range(NULL::st))[1 + n % 2], '{{done,new}}', (n, 'x y')::pair, ('{{"b":1,  "a":' || n || '}}')::json,
       timestamp '2020-01-01' + n * interval '1h', n / 8.0, n * 0.25, CASE WHEN n % 39 > 0 THEN 'private' || n END
FROM generate_series(0, 119) n;
"""
"""40 rows each become cold, become warm and compressed, and stay hot."""

PARTITIONS = """PARTITION BY RANGE (at);
CREATE TABLE t1 PARTITION OF t FOR VALUES FROM ('2025-01-01Z') TO ('2025-02-01Z');
CREATE TABLE t2 PARTITION OF t FOR VALUES FROM ('2026-01-01Z') TO ('2026-02-01Z');
CREATE TABLE t3 PARTITION OF t FOR VALUES FROM ('2026-06-01Z') TO ('2026-07-01Z');
CREATE TABLE t4 PARTITION OF t DEFAULT"""

POLICY = """
shop: {hot_to_warm: 3mo, compression: 3mo, warm_to_cold: 6mo, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  t: {class: shop, table: Shop.t, time_column: at, key: [id], unit: 1mo%s}
"""
REPLACE = "ALTER TABLE t ADD v2 bigint; UPDATE t SET v2 = v; ALTER TABLE t DROP v; ALTER TABLE t RENAME v2 TO v"
SCALE = "ALTER TABLE t ALTER v TYPE bigint USING v * 100"
OLD_ROW = "INSERT INTO t (id, at, v) VALUES (500, '2025-01-20Z', 7)"


class MigratedTable(OrdersInstallation):
    @classmethod
    def open(cls, settings, directory, partitions="", time="timestamptz"):
        site = cls.configured(settings, directory)
        site.set_policy(", time_zone: UTC" if time == "timestamp" else "")
        site.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        site.both(TABLE.format(partitions=partitions, time=time))
        site.ok("install")
        site.move("t", "hot-to-warm", "warm-to-cold", "compress")
        assert site.count("t") == 40
        return site

    def set_policy(self, keys=""):
        (self.directory / "deployments").mkdir(exist_ok=True)
        (self.directory / "deployments" / "policies.yaml").write_text(POLICY % keys)

    def both(self, statement):
        super().both(f"SET TimeZone = UTC; {statement}")

    def refuses(self, column, table="t"):
        ran = self.tiering("query", f"SELECT count({column}) FROM {table}")
        assert bool(ran.code) == ("tiering convert" in ran.err), ran.err
        return bool(ran.code)

    def problems(self):
        remarks = self.tiering("doctor", "--json").json["remarks"]
        return [r["remedy"] for r in remarks if (r["topic"], r["verdict"]) == ("migrations", "problem")]

    def assert_same_column(self, column):
        select = f"SELECT id, {column}::text AS value FROM t ORDER BY id"
        answer = self.ok("query", select, "--json")
        assert [tuple(row) for row in answer.json["rows"]] == self.twin(select)
        assert "tiering convert" not in answer.err

    def assert_returns(self):
        self.ok("untier", "t")
        self.assert_all_in_place("t")


@pytest.fixture
def site(fresh_settings, tmp_path):
    return MigratedTable.open(fresh_settings, tmp_path)


def test_a_column_replaced_by_a_filled_copy_keeps_its_moved_values(site):
    site.both(REPLACE)
    assert site.refuses("v")
    assert not site.refuses("note")
    assert "--set 'v = v_f3'" in site.tiering("untier", "t").err
    assert site.count("t") == 40
    site.ok("convert", "t", "--set", "v = v_f3")
    site.assert_same_column("v")
    site.assert_returns()


@slow
def test_a_delete_does_not_select_by_unconverted_values(site):
    site.both(SCALE)
    delete = ("delete", "t", "--where", "v BETWEEN 1 AND 150", "--yes")
    assert site.tiering(*delete).code == 1
    site.ok("convert", "t", "--set", "v = v * 100")
    site.ok(*delete)
    site.twin("DELETE FROM t WHERE v BETWEEN 1 AND 150")
    site.assert_same_column("v")


@slow
@pytest.mark.parametrize(
    ("migration", "column", "expression", "partitions"),
    [
        (REPLACE, "v", "v_f3", PARTITIONS),
        (SCALE, "v", "v * 100", PARTITIONS),
        ("ALTER TABLE t ALTER v TYPE text USING 'n' || v % 7", "v", "'n' || v % 7", ""),
        ("ALTER TABLE t ALTER id TYPE bigint USING id + 1000", "id", "id + 1000", ""),
        ("ALTER TABLE t ADD w int; UPDATE t SET w = -v", "w", "-v", ""),
        (
            "UPDATE t SET note = '' WHERE note IS NULL; ALTER TABLE t ALTER note SET NOT NULL",
            "note",
            "coalesce(note, '')",
            "",
        ),
        (
            "ALTER TABLE t ADD ok bool NOT NULL DEFAULT true; "
            "ALTER TABLE t ALTER ok DROP DEFAULT, ALTER id TYPE bigint",
            "ok",
            "true",
            "",
        ),
    ],
    ids=["replaced", "scaled", "retyped", "key", "filled", "not-null", "erased-default"],
)
def test_changed_values_are_noticed_and_converted(fresh_settings, tmp_path, migration, column, expression, partitions):
    site = MigratedTable.open(fresh_settings, tmp_path, partitions)
    site.both(migration)
    assert site.refuses(column)
    assert site.tiering("untier", "t").code == 1
    for _ in range(2):
        site.ok("convert", "t", "--set", f"{column} = {expression}")
    site.assert_same_column(column)
    site.assert_returns()


@slow
@pytest.mark.parametrize("converts_first", [True, False])
def test_casts_and_altered_types_need_no_expression(site, converts_first):
    site.both("ALTER TABLE t ADD later st DEFAULT 'new'")
    site.ok("install")
    site.both(
        """ALTER TABLE t ALTER doc TYPE jsonb, ALTER seen TYPE timestamptz, ALTER price TYPE numeric(39, 8),
                         ALTER ratio TYPE double precision;
           ALTER TYPE st RENAME VALUE 'done' TO 'completed'; ALTER TYPE st RENAME VALUE 'new' TO 'done';
           ALTER TYPE pair ADD ATTRIBUTE c int"""
    )
    assert site.refuses("s")
    if converts_first:
        site.ok("convert", "t")
        site.both(OLD_ROW)
        site.move("t", "merge")
        site.assert_same_column("s")
        assert site.sweep_at_once().code == 0
        site.ok("fsck", "--deep", "--at", NOW)
    site.assert_returns()


@slow
def test_an_enum_is_replaced_by_one_with_other_labels(site):
    site.ok("enum-migration", "begin")
    site.both(
        """ALTER TYPE st RENAME TO st_old; CREATE TYPE st AS ENUM ('new', 'closed');
           ALTER TABLE t ALTER s TYPE st USING replace(s::text, 'done', 'closed')::st, DROP tags; DROP TYPE st_old"""
    )
    assert "tiering convert t" in site.tiering("enum-migration", "end").err
    site.ok("convert", "t", "--set", "s = replace(s, 'done', 'closed')", "--discard", "tags")
    site.assert_returns()


@slow
def test_a_key_replaced_by_a_filled_copy_stays_the_key(site):
    site.both(
        """ALTER TABLE t ADD id2 bigint NOT NULL DEFAULT 0; UPDATE t SET id2 = id; ALTER TABLE t DROP id;
           ALTER TABLE t RENAME id2 TO id; ALTER TABLE t ADD PRIMARY KEY (id)"""
    )
    site.assert_same_column("v")
    site.both(OLD_ROW)
    site.move("t", "merge")
    site.assert_returns()


@slow
def test_the_time_column_is_cast_as_its_rows_return(fresh_settings, tmp_path):
    site = MigratedTable.open(fresh_settings, tmp_path, time="timestamp")
    site.both("ALTER TABLE t ALTER at TYPE timestamptz")
    assert "tiering untier t" in site.tiering("convert", "t").err
    site.assert_returns()
    site.set_policy()
    site.ok("convert", "t")
    site.ok("untier", "t", "--resume-tiering")
    site.move("t", "hot-to-warm", "warm-to-cold")
    assert site.count("t") == 40
    site.assert_same_column("v")


@slow
def test_moves_wait_for_a_conversion_and_no_unit_is_converted_twice(site):
    site.both(f"{SCALE}; {OLD_ROW}")
    assert len(site.problems()) == 1
    assert site.run("t", "merge").code == 3
    for options in ([], ["--set", "v = nothing"], ["--set", "v = sum(v)"], ["--keep", "w"], ["--discard-rows"]):
        assert site.tiering("convert", "t", *options).code == 2, options
    assert "division by zero" in site.tiering("convert", "t", "--set", "v = v * 100 + 0 / (id - 50)").err
    assert site.refuses("v")
    assert site.tiering("untier", "t").code == 1
    assert len(site.ok("convert", "t", "--set", "v = v * 100", "--json").json["units"]) == 1
    site.ok("undo")
    site.move("t", "merge")
    assert (site.count("t"), site.problems()) == (40, [])
    site.assert_same_column("v")


@slow
def test_mistaken_commands_change_no_moved_value(site, caplog):
    site.both("ALTER TABLE t ALTER price TYPE bigint USING price * 8")
    site.ok("install")
    assert caplog.text.split("`")[1::2] == ["tiering convert t --set 'price = EXPRESSION'"]
    assert "coalesce(COLUMN, VALUE)" in caplog.text
    site.ok("convert", "t", "--set", "price = price * 8")
    assert site.ok("convert", "t", "--set", "price=PRICE*8", "--json").json["units"] == []
    assert "already applied" in site.tiering("convert", "t", "--set", "price = price * 8", "--set", "v = v").err

    refusal = site.tiering("convert", "t", "--set", "note = note, v = 1")
    assert refusal.code == 2
    assert 'syntax error at or near ",". HINT: Pass one --set for each column' in refusal.err

    assert "invalid input syntax" in site.tiering("convert", "t", "--set", "v = note").err
    site.ok("convert", "t", "--keep", "v")

    site.both(SCALE)
    caplog.clear()
    site.ok("convert", "t", "--set", "v = v * 100")
    assert "tiering convert" not in caplog.text
    site.assert_returns()


@slow
def test_only_an_update_of_the_whole_table_is_a_migration(site):
    for number in range(80, 120):
        site.own(f"UPDATE t SET ratio = -1 WHERE id = {number}")
    site.own("UPDATE t SET s = 'done', note = NULL WHERE id > 100; UPDATE t SET v = 0 WHERE id < 90")
    site.own(r"""UPDATE t SET doc = '["\u0000 \ud800 \\u0000 \u00e912345", 1e999999]' WHERE id = 99""")
    site.own("DELETE FROM t WHERE id = 95; ALTER TYPE st ADD VALUE 'other'")
    site.ok("install")
    site.own("ALTER TABLE t ALTER v TYPE bigint, ALTER v SET NOT NULL, ADD extra text")
    site.sql('VACUUM FULL "Shop".t')
    assert site.problems() == []
    assert "private" not in str(site.sql("TABLE tiering.table_evidence"))
    site.ok("install")
    site.own("UPDATE t SET ratio = -2")
    site.ok("install")
    assert site.refuses("ratio")
    site.ok("convert", "t", "--ignore-updates", "ratio")
    site.own("UPDATE t SET ratio = -3")
    site.ok("untier", "t")


@slow
@pytest.mark.parametrize(
    ("option", "count", "partitions"),
    [("--discard-rows", 1, ""), ("--keep-rows", 81, PARTITIONS)],
    ids=["discard", "keep"],
)
def test_a_truncation_is_noticed(fresh_settings, tmp_path, option, count, partitions):
    site = MigratedTable.open(fresh_settings, tmp_path, partitions)
    site.own("ALTER TABLE t DISABLE TRIGGER USER; TRUNCATE t; INSERT INTO t (id, at) VALUES (500, '2026-06-10Z')")
    assert site.refuses("*")
    assert option in site.tiering("untier", "t").err
    site.ok("convert", "t", option)
    site.ok("untier", "t")
    assert site.count("t") == count
    assert site.sweep_at_once().code == 0
    assert site.lake_keys() == []


@slow
def test_a_truncation_is_told_from_a_deletion_although_some_keys_return(site):
    site.own("DELETE FROM t WHERE id > 85")
    site.sql('VACUUM FULL "Shop".t')
    assert not site.refuses("*")
    site.ok("install")
    site.own("ALTER TABLE t DISABLE TRIGGER USER; TRUNCATE t; INSERT INTO t (id, at) VALUES (80, '2026-06-01Z')")
    assert site.refuses("*")
    site.ok("convert", "t", "--discard-rows")
    assert site.query("SELECT id FROM t") == [(80,)]


@slow
@pytest.mark.parametrize("is_rebuilt", [False, True])
def test_a_dropped_column_is_left_behind_only_on_request(site, is_rebuilt):
    site.both("ALTER TABLE t DROP note")
    if is_rebuilt:
        site.own(
            "CREATE TABLE u (LIKE t INCLUDING ALL); INSERT INTO u TABLE t; "
            "DROP TABLE t CASCADE; ALTER TABLE u RENAME TO t"
        )
    assert "tiering convert t --discard note" in site.tiering("untier", "t").err
    site.ok("convert", "t", "--discard", "note")
    site.assert_returns()


@slow
def test_children_and_sealed_rows_are_converted_in_two_databases(fresh_two_database_settings, tmp_path):
    shop = OrdersInstallation.open(fresh_two_database_settings, tmp_path)
    shop.move("orders", "hot-to-warm", "warm-to-cold")
    shop.own("ALTER TABLE items ADD CONSTRAINT refusing CHECK (id <> 10)")
    assert shop.tiering("untier", "orders", "--to", "2025-02-01").code == 1
    shop.own("ALTER TABLE items DROP CONSTRAINT refusing")
    shop.both("ALTER TABLE items ALTER sku TYPE int USING length(sku); UPDATE orders SET number = number || '!'")
    shop.ok("hold", "place", "items", "--reason", "audit")
    assert "legal hold" in shop.tiering("convert", "items", "--set", "sku = length(sku)").err
    shop.ok("hold", "lift", "items", "--reason", "done")
    shop.ok("convert", "orders", "--set", "number = number || '!'")
    assert "tiering convert items" in shop.tiering("untier", "orders").err
    shop.ok("convert", "items", "--set", "sku = length(sku)")
    shop.ok("untier", "orders")
    shop.assert_all_in_place(*FAMILY)


@slow
def test_a_dry_run_shows_values_and_converts_nothing(site):
    site.both(f"{SCALE}, ALTER doc TYPE jsonb")
    preview = site.ok("convert", "t", "--set", "v = v * 10", "--dry-run", "--json").json
    assert len(preview["units"]) == 2
    assert [(value["old"], value["new"]) for value in preview["values"] if value["key"] == "40"] == [
        ("40", "400"),
        ('{"b":1,  "a":40}', '{"a": 40, "b": 1}'),
    ]
    assert site.tiering("convert", "t", "--set", "v = 1 / (id - 79)", "--dry-run").code == 2
    assert "4000" in site.ok("convert", "t", "--set", "v = v * 100", "--dry-run").out
    assert site.refuses("v")
    site.ok("convert", "t", "--set", "v = v * 100")
    site.assert_returns()


@slow
def test_a_copied_column_is_discarded_only_on_request(site):
    site.both("ALTER TABLE t ADD v2 bigint; UPDATE t SET v2 = v")
    site.ok("convert", "t", "--set", "v2 = v")
    site.both("ALTER TABLE t DROP v; ALTER TABLE t RENAME v2 TO v")
    site.assert_same_column("v")
    assert "--discard v_f3" in site.tiering("untier", "t").err


@slow
def test_the_hint_copies_a_replaced_column_only_if_the_migration_did(site):
    site.both('ALTER TABLE t RENAME note TO "myNote"')
    site.ok("install")
    site.both(REPLACE.replace("= v;", "= v * 100;"))
    site.both("""ALTER TABLE t ADD copy text; UPDATE t SET copy = "myNote"; ALTER TABLE t DROP "myNote";
                 ALTER TABLE t RENAME copy TO "myNote";""")
    command = site.tiering("untier", "t").err.split("`")[1].replace("EXPRESSION", "v_f3 * 100")
    site.ok(*shlex.split(command)[1:], "--discard", "v_f3")
    site.assert_returns()


@slow
def test_sealed_rows_are_converted_once_although_a_run_tries_to_return_them(site):
    site.own("ALTER TABLE t ADD CONSTRAINT refusing CHECK (id <> 10)")
    assert site.tiering("untier", "t", "--from", "2025-01-01", "--to", "2025-02-01").code == 1
    site.own("ALTER TABLE t DROP CONSTRAINT refusing")
    site.both(SCALE)
    assert "division by zero" in site.tiering("convert", "t", "--set", "v = v * 100 + 0 / (id - 50)").err
    [(table,)] = site.sql("SELECT tableoid::regclass::text FROM hot.t_sealed")
    with site.uncommitted("SELECT") as connection:
        allow_writes(connection, table)  # as for a quarantined unit
    site.ok("convert", "t", "--set", "v = v * 100")
    site.assert_returns()


@slow
def test_a_family_stays_together_and_moves_again_after_a_conversion(fresh_settings, tmp_path):
    shop = OrdersInstallation.open(fresh_settings, tmp_path)
    shop.move("orders", "hot-to-warm")
    for assignment in ("created_at = created_at + interval '1 s'", "buyer = upper(buyer)"):
        assert "children" in shop.tiering("convert", "orders", "--set", assignment).err
    shop.both("ALTER TABLE items ALTER sku TYPE int USING length(sku)")
    shop.both("INSERT INTO orders (number, created_at) VALUES ('March', '2025-03-05')")
    assert shop.run("orders").code == 3
    shop.ok("convert", "items", "--set", "sku = length(sku)")
    shop.move("orders", "hot-to-warm")
    assert shop.count("orders") == 10
    shop.assert_same_answer(*FAMILY)
