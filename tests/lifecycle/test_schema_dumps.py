"""A database that is loaded from a schema dump takes rows as plain tables do, and a real installation stays guarded."""

import re
import shlex
import subprocess
from contextlib import closing, contextmanager
from pathlib import Path

import psycopg2
import psycopg2.errors
import pytest

from tests.support.setups.installation import Installation
from tests.support.setups.rented_postgres import run_sql
from tests.support.setups.shop import write_suite
from tiering.cli.lifecycle.transitions import shown_name
from tiering.context import open_current_stores, reuse_stores
from tiering.embedded.binaries import find_postgres_bin
from tiering.lifecycle.install import install_dataset
from tiering.stores.postgres import late_guard

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/reference/tables.md"
RELEASE_0_7 = "0e131b9b"
POLICY = "shop: {hot_to_warm: 3mo, compression: 3mo, warm_to_cold: 1y, retention: 10y}\ndatasets:\n"
DATASETS = {
    "lines": "{parent: sales, table: public.lines, key: [id]}",
    "sales": "{class: shop, table: public.sales, time_column: at, key: [id], unit: 1mo, suite: n.json, "
    "cold_rows: read}",
    "logs": "{class: shop, table: public.logs, time_column: at, key: [id, at], unit: 1mo, suite: n.json}",
    "ticks": "{class: shop, table: public.ticks, time_column: at, key: [id, at], unit: 1mo}",
}
TABLES = {
    "sales": """CREATE TABLE sales (id int PRIMARY KEY, at timestamptz, n int); CREATE INDEX ON sales (at);
                CREATE TABLE lines (id int PRIMARY KEY, sale int REFERENCES sales ON DELETE CASCADE);
                CREATE INDEX ON lines (sale)""",
    "logs": """CREATE TABLE logs (id int, at timestamptz, n int, PRIMARY KEY (id, at)) PARTITION BY RANGE (at);
               CREATE TABLE logs_rest PARTITION OF logs DEFAULT""",
    "ticks": "CREATE TABLE ticks (id int, at timestamptz, n int, PRIMARY KEY (id, at)) PARTITION BY RANGE (at)",
}
MONTHS = {"2024-03": 1, "2026-01": 1, "2026-02": -1, "2026-06": 1}
"""The value of `n` in a cold, a warm, a quarantined and a hot month."""
WRITES = """
    TRUNCATE {table} CASCADE;
    INSERT INTO {table} SELECT n, timestamptz '2020-01-05Z' + n * interval '1 month', n FROM generate_series(1, 99) n;
    INSERT INTO {table} (id, at) SELECT id, at FROM {table} ON CONFLICT DO NOTHING;
    UPDATE {table} SET id = id + 100, n = -n;
    UPDATE {table} SET at = at - interval '1 month';
    DELETE FROM {table} WHERE id % 2 = 0;
    SELECT * FROM {table} ORDER BY id"""
REPEATED_KEY = "INSERT INTO logs VALUES (1, '2026-01-05Z', 7) ON CONFLICT DO NOTHING"


def create_shop(settings, directory, *tables):
    shop = Installation.configured(settings, directory)
    names = [name for name in DATASETS if name in tables or (name == "lines" and "sales" in tables)]
    policy = POLICY + "".join(f"  {name}: {DATASETS[name]}\n" for name in names)
    (directory / "deployments" / "policies.yaml").write_text(policy)
    write_suite(directory / "deployments" / "n.json", "n")
    for table in tables:
        shop.sql(TABLES[table])
        for number, (month, n) in enumerate(MONTHS.items()):
            if table != "sales":
                bounds = f"FROM ('{month}-01Z') TO (timestamp '{month}-01' + interval '1 month')"
                shop.sql(f"SET TimeZone = UTC; CREATE TABLE {table}_{number} PARTITION OF {table} FOR VALUES {bounds}")
            shop.sql(f"INSERT INTO {table} VALUES (%s, %s, %s)", (number, f"{month}-05Z", n))
    if "sales" in tables:
        shop.sql("INSERT INTO lines SELECT id, id FROM sales")
        shop.sql("ALTER TABLE sales ENABLE ROW LEVEL SECURITY; CREATE POLICY positive ON sales USING (n > 0)")
    return shop


def tier(shop, *tables):
    with reuse_stores():
        shop.ok("install")
        for table in tables:
            for transition in ("hot-to-warm", "warm-to-cold"):
                shop.tiering("run", shown_name(transition), "--dataset", table, "--at", "2026-06-15T12:00Z")
            assert shop.sql(f"SELECT count(*) FROM {table} WHERE n > 0") == [(1,)]
            assert ("cold",) in shop.sql("SELECT tier FROM tiering.unit WHERE dataset = %s", (table,))


@pytest.fixture
def load_dump(fresh_settings):
    with loading_dumps(fresh_settings) as load:
        yield load


@contextmanager
def loading_dumps(settings):
    """Load the output of pg_dump with some arguments into a new, empty database, and return its URL."""
    url = settings.hot_pg_url.get_secret_value()
    original = psycopg2.extensions.parse_dsn(url)["dbname"]
    names = []

    def load(arguments, is_filtered=False):
        names.append(f"{original}_copy_{len(names)}")
        run_sql(url, f"CREATE DATABASE {names[-1]} TEMPLATE template0")
        copy_url = url.replace(f"/{original}", f"/{names[-1]}")
        script = subprocess.check_output([find_postgres_bin() / "pg_dump", *arguments, url])
        if is_filtered:
            [password] = re.findall(b"password '(.*)'", script)
            [page_filter] = set(re.findall(r"\| (sed .*) > structure", PAGE.read_text()))
            script = subprocess.check_output(shlex.split(page_filter), input=script)
            assert password not in script
        psql = [find_postgres_bin() / "psql", "--no-psqlrc", "--set=ON_ERROR_STOP=1", copy_url]
        loaded = subprocess.run(psql, input=script, capture_output=True, check=False)
        assert loaded.returncode == 0, loaded.stderr
        return copy_url

    yield load
    for name in names:
        run_sql(url, f"DROP DATABASE {name} WITH (FORCE)")


def documented_arguments():
    """Return the arguments of the page's command, which its list for Rails has to repeat."""
    page = PAGE.read_text()
    arguments = shlex.split(re.search(r'pg_dump (--schema-only --no.*?)"\$', page, re.DOTALL)[1].replace("\\\n", ""))
    assert re.findall('"(.*)"', re.search("```ruby(.*?)```", page, re.DOTALL)[1]) == arguments[3:]
    return arguments


def assert_like_plain_tables(url, *tables):
    for table in tables:
        plain = "CREATE TEMPORARY TABLE plain (id int, at timestamptz, n int, PRIMARY KEY (id, at));"
        expected = run_sql(url, plain + WRITES.format(table="plain"))
        for isolation in ("READ COMMITTED", "SERIALIZABLE"):
            begin = f"BEGIN ISOLATION LEVEL {isolation};"
            assert run_sql(url, begin + WRITES.format(table=table)) == expected, (table, isolation)
    if "sales" in tables:
        family = (
            "INSERT INTO sales VALUES (1, '2024-03-05Z'), (2, '2024-03-06Z'); INSERT INTO lines VALUES (1, 1), (2, 2)"
        )
        assert run_sql(url, f"{family}; DELETE FROM sales WHERE id = 1; TABLE lines") == [(2, 2)]


def list_own_tables(url):
    statement = """SELECT table_schema || '.' || table_name FROM information_schema.tables
                   WHERE table_schema NOT IN ('public', 'pg_catalog', 'information_schema') ORDER BY 1"""
    return [name for (name,) in run_sql(url, statement)]


def test_a_whole_dump_and_the_documented_one_take_rows_of_any_date(fresh_settings, tmp_path, load_dump):
    shop = create_shop(fresh_settings, tmp_path, *TABLES)
    tier(shop, *TABLES)
    assert shop.sql("SELECT count(*) FROM hot.logs_sealed") == [(1,)]

    assert_like_plain_tables(load_dump(["--schema-only"]), *TABLES)

    url = load_dump(documented_arguments(), is_filtered=True)
    assert_like_plain_tables(url, *TABLES)
    beside_ledger = [name for name in list_own_tables(url) if not re.match(r"tiering\.(?!marker)", name)]
    assert beside_ledger == ["hot.lines_late", "hot.ticks_late"]


def test_the_tables_of_a_separate_hot_databases_dump_can_be_truncated(fresh_two_database_settings, tmp_path):
    shop = create_shop(fresh_two_database_settings, tmp_path, "ticks")
    shop.ok("install")
    shop.move("ticks", "hot-to-warm")
    with pytest.raises(psycopg2.errors.ObjectNotInPrerequisiteState, match="tiering delete"):
        shop.sql("TRUNCATE ticks")
    with loading_dumps(fresh_two_database_settings) as load_dump:
        assert_like_plain_tables(load_dump(documented_arguments()), "ticks")


def test_install_upgrades_the_guard_of_the_last_release(fresh_settings, tmp_path, load_dump):
    shop = create_shop(fresh_settings, tmp_path, "logs")
    tier(shop, "logs")
    script = subprocess.check_output(["git", "show", f"{RELEASE_0_7}:tiering/sql/late_writes.sql"], cwd=ROOT, text=True)
    statements = (ROOT / "tiering/sql/statements.sql").read_text()
    shop.sql(script)
    shop.sql("COMMENT ON TABLE tiering.late_rule IS %s", (late_guard._digest(statements + script),))
    with pytest.raises(psycopg2.errors.NoDataFound):
        run_sql(load_dump(["--schema-only"]), REPEATED_KEY)

    shop.ok("install")

    assert_like_plain_tables(load_dump(["--schema-only"]), "logs")


def test_an_installation_in_a_copy_forgets_the_moved_ranges_of_the_original(fresh_settings, tmp_path, load_dump):
    shop = create_shop(fresh_settings, tmp_path, "logs")
    tier(shop, "logs")
    url = load_dump(["--schema-only"])
    with shop.entered(), open_current_stores() as stores, closing(psycopg2.connect(url)) as connection, connection:
        dataset = stores.policies.dataset("logs")
        late_guard.install(connection, dataset, install_dataset(stores, dataset), has_warm=True)
    assert_like_plain_tables(url, "logs")


def test_a_real_installation_refuses_a_write_that_cannot_see_the_rule(fresh_settings, tmp_path):
    shop = create_shop(fresh_settings, tmp_path, "logs")
    with closing(psycopg2.connect(shop.setting("hot_pg_url"))) as before_install:
        before_install.set_session(isolation_level="REPEATABLE READ")
        before_install.cursor().execute("SELECT 1")
        tier(shop, "logs")
        with pytest.raises(psycopg2.errors.SerializationFailure):
            before_install.cursor().execute(REPEATED_KEY)

    for table in ("late_rule", "late_unit"):
        shop.sql(f"DELETE FROM tiering.{table}")
        with pytest.raises(psycopg2.errors.ObjectNotInPrerequisiteState, match="tiering install"):
            shop.sql(REPEATED_KEY)
    shop.ok("install")
    shop.sql(REPEATED_KEY)
    assert shop.sql("TABLE logs_rest") == []
