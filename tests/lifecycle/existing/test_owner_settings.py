"""The owner's settings, search_path and encoding change no value, and strand no row."""

import pytest

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW
from tests.support.setups.shop import OrdersInstallation

slow = pytest.mark.slow

SETTINGS = (
    "array_nulls = off", "xmloption = document", "standard_conforming_strings = off", "backslash_quote = off",
    "transform_null_equals = on", "quote_all_identifiers = on", "search_path = ''", "exit_on_error = on",
    "default_transaction_isolation = serializable", "default_transaction_deferrable = on", "DateStyle = 'German, DMY'",
    "timezone_abbreviations = 'Australia'", "client_encoding = LATIN1", "client_min_messages = error",
)  # fmt: skip
UNIT = "things/2025-01-01"
EXTENSIONS = "CREATE SCHEMA ext; CREATE EXTENSION ltree SCHEMA ext; CREATE EXTENSION citext"


class ThingsInstallation(OrdersInstallation):
    policy = """
shop: {hot_to_warm: 3mo, compression: 3mo, warm_to_cold: 6mo, retention: 20y}
datasets: {things: {class: shop, table: Shop.things, time_column: at, unit: 1mo, key: [id]}}
"""

    def create(self, columns, values, *, is_partitioned=False):
        """Create 20 rows that are due, and a recent one."""
        self.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        table = f"CREATE TABLE things (at timestamptz, {columns}, PRIMARY KEY (at, id))"
        self.twin(table)
        if is_partitioned:
            table += """ PARTITION BY RANGE (at); CREATE TABLE others PARTITION OF things DEFAULT;
                CREATE TABLE january PARTITION OF things FOR VALUES FROM ('2025-01-01Z') TO ('2025-02-01Z')"""
        self.own(table)
        self.both(f"""INSERT INTO things SELECT CASE n WHEN 0 THEN '2026-06-15Z' ELSE timestamptz '2025-01-10Z' END,
                      {values} FROM generate_series(0, 20) n""")

    def alter_database(self, *clauses):
        [(name,)] = self.sql("SELECT current_database()")
        self.sql("; ".join(f"ALTER DATABASE {name} {clause}" for clause in clauses))

    def to_lake(self):
        self.move("things", "hot-to-warm", "compress", "warm-to-cold")
        assert self.sql("SELECT tier FROM tiering.unit") == [("cold",)]

    def assert_returns(self):
        self.ok("untier", "things")
        self.alter_database("RESET ALL")
        select = "SELECT t::text FROM things t ORDER BY 1"
        assert self.own(select) == self.twin(select)

    def assert_quarantined(self, *texts):
        self.run("things")
        assert self.count("things") == 21
        [(problem,)] = self.sql("SELECT problem FROM tiering.move WHERE state = 'QUARANTINED'")
        assert all(text in problem for text in texts), problem


@pytest.fixture
def owner(fresh_settings, tmp_path):
    return ThingsInstallation.configured(without_mongo(fresh_settings), tmp_path)


def recreate_database(stack, owner, encoding):
    [(name,)] = owner.sql("SELECT current_database()")
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute(f"DROP DATABASE {name} WITH (FORCE)")
        provider = "LOCALE_PROVIDER libc" if connection.server_version >= 150000 else ""
        cursor.execute(f"CREATE DATABASE {name} TEMPLATE template0 ENCODING {encoding} {provider} LOCALE 'C'")


@pytest.mark.parametrize("is_partitioned", [True, pytest.param(False, marks=slow)])
def test_values_return_under_any_settings(owner, is_partitioned):
    values = r"n, ARRAY[NULL, 'NULL', 'a\b€'], 'text <b/>', 1234.5"
    owner.create("id int, tags text[], page xml, price money", values, is_partitioned=is_partitioned)
    owner.alter_database(*(f"SET {setting}" for setting in SETTINGS))
    owner.ok("install")
    owner.to_lake()
    owner.ok("fsck", "--deep", "--at", NOW)
    owner.assert_returns()


@slow
@pytest.mark.parametrize("is_partitioned", [True, False])
def test_a_key_may_have_a_type_from_outside_the_search_path(owner, is_partitioned):
    owner.sql(f"""{EXTENSIONS}; CREATE FUNCTION lowest() RETURNS int RETURN 0;
                  CREATE FUNCTION fits(n int) RETURNS boolean LANGUAGE plpgsql AS 'BEGIN RETURN n >= lowest(); END'""")
    owner.create("id ext.ltree, n int", "('a.n' || n)::ext.ltree, n", is_partitioned=is_partitioned)
    owner.sql('ALTER TABLE "Shop".things ADD CHECK (fits(n))')  # it needs the owner's path
    owner.sql("GRANT CREATE ON SCHEMA ext TO PUBLIC")
    assert "key column id" in owner.tiering("install").err
    owner.sql("REVOKE CREATE ON SCHEMA ext FROM PUBLIC")
    owner.ok("install")
    owner.move("things", "hot-to-warm")
    for schema in ('"Shop"', "twin"):
        owner.sql(f"INSERT INTO {schema}.things VALUES ('2025-01-10Z', 'late', 1)")
    assert owner.sql("SELECT count(*) FROM live.things") == [(22,)]
    owner.to_lake()
    owner.assert_returns()


@slow
def test_a_condition_means_what_it_does_on_the_owners_search_path(owner):
    """Without its schema on the path, `citext` is compared as text."""
    owner.sql(f"{EXTENSIONS} SCHEMA ext")
    owner.create("id ext.ltree, name ext.citext", "('n' || n)::ext.ltree, CASE n WHEN 7 THEN 'ann' ELSE 'Ann' END")
    owner.ok("install")
    owner.move("things", "hot-to-warm")
    owner.ok("delete", "things", "--where", "name = 'ann'", "--reason", "test", "--yes", "--at", NOW)
    owner.twin("DELETE FROM things WHERE name = 'ann'")
    owner.assert_returns()


@slow
@pytest.mark.parametrize("recorded_schema", ["public.", ""], ids=["present", "0.4.0"])
def test_a_type_is_the_same_under_another_search_path_or_in_another_schema(owner, recorded_schema):
    owner.sql(f"{EXTENSIONS}; CREATE TYPE mood AS ENUM ('ok')")
    owner.create("id int, path ext.ltree, name public.citext, moods public.mood[]", "n, 'a.b', 'Ann', '{ok}'")
    owner.ok("install")
    owner.move("things", "hot-to-warm")
    recorded_types = owner.sql("SELECT pg_type FROM tiering.lake_column WHERE field_id > 2 ORDER BY field_id")
    owner.sql(f"UPDATE tiering.lake_column SET pg_type = replace(pg_type, 'public.', '{recorded_schema}')")
    owner.alter_database("SET search_path = ext")
    owner.to_lake()
    owner.sql("ALTER EXTENSION citext SET SCHEMA ext")
    owner.ok("fsck", "--at", NOW)
    owner.assert_returns()
    assert recorded_types == [("ext.ltree",), ("public.citext",), ("public.mood[]",)]


@slow
@pytest.mark.parametrize(("encoding", "column"), [("SQL_ASCII", "name"), ("WIN1252", "id")])
def test_a_byte_without_a_character_quarantines_its_unit_in_place(stack, owner, encoding, column):
    recreate_database(stack, owner, encoding)
    owner.create("id text, name text", "n, n", is_partitioned=column == "id")
    owner.own(rf"UPDATE things SET {column} = E'7\201' WHERE id = '7'")
    owner.ok("install")
    owner.assert_quarantined("id = 7", f"column {column}", "UTF-8")
    owner.ok("release", UNIT, "--force", "--reason", "test")
    owner.assert_quarantined("id = 7")
    owner.own(f"UPDATE things SET {column} = '7' WHERE id LIKE '7%'")
    owner.ok("release", UNIT)
    owner.to_lake()
    owner.assert_returns()


@slow
def test_such_a_byte_can_be_corrected_in_a_warm_unit(stack, owner):
    """Releases up to 0.4.0 moved it there. The statements are those of docs/reference/limits.md."""
    recreate_database(stack, owner, "SQL_ASCII")
    owner.create("id int, name text", "n, n")
    owner.ok("install")
    owner.move("things", "hot-to-warm")
    [(table,)] = owner.sql("SELECT location FROM tiering.unit")
    update = f"""ALTER TABLE {table} DISABLE TRIGGER sealed_rows; UPDATE {table} SET name = {{}} WHERE id = 7;
                 ALTER TABLE {table} ENABLE TRIGGER sealed_rows"""
    owner.sql(update.format(r"E'caf\351'"))
    assert "limits.md" in owner.run("things", "warm-to-cold").err
    owner.sql(update.format("7"))
    owner.assert_returns()


@slow
def test_a_value_that_its_text_does_not_preserve_quarantines_its_unit_in_place(owner):
    owner.sql("""CREATE TYPE pair AS (a int, b int); CREATE TYPE mood AS ENUM ('calm', 'glad');
                 CREATE FUNCTION label(mood) RETURNS text IMMUTABLE RETURN 'calm';
                 CREATE CAST (mood AS text) WITH FUNCTION label""")
    values = "n, CASE WHEN n < 5 THEN ROW(NULL, NULL)::public.pair END, CASE n WHEN 7 THEN 'glad' ELSE 'calm' END"
    owner.create("id int, candidate public.pair, tested public.mood", f"{values}::public.mood")
    owner.ok("install")
    owner.assert_quarantined("id = 7", "column tested")


@slow
def test_a_domain_keeps_trailing_spaces_that_were_written_after_the_check(owner):
    owner.sql("CREATE DOMAIN code AS bpchar; CREATE DOMAIN label AS code; CREATE DOMAIN fixed AS char(4)")
    owner.create("id int, a public.code, b public.label, c public.fixed", "n, 'a', CASE n WHEN 1 THEN 'b' END, 'c'")
    owner.ok("install")
    owner.move("things", "hot-to-warm")
    [(table,)] = owner.sql("SELECT location FROM tiering.unit")
    update = "UPDATE {} SET a = 'a  ', b = ' ' WHERE id = 7"
    owner.twin(update.format("things"))
    owner.sql(f"""ALTER TABLE {table} DISABLE TRIGGER sealed_rows; {update.format(table)};
                  ALTER TABLE {table} ENABLE TRIGGER sealed_rows""")
    owner.to_lake()
    owner.assert_returns()
