"""A table is admitted only if all that surrounds it is known to be safe."""

import secrets
from contextlib import closing

import psycopg2
import pytest
from psycopg2.extras import PhysicalReplicationConnection

from tests.support.setups.application import OneTableApplication
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW
from tests.support.setups.shop import OrdersInstallation
from tiering.context import open_current_stores
from tiering.monitor.data import collect_obstacles
from tiering.monitor.plan.alerts import evaluate_rules, firing_keys
from tiering.policy.inventory import TablePart
from tiering.stores.postgres import inventory
from tiering.stores.postgres.connection import execute, fetch_value

pytestmark = pytest.mark.usefixtures("shared_connections")

SHARED = """
    CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN new; END';
    CREATE DOMAIN blob AS oid; CREATE TYPE attachment AS (name text, parts blob[]); SELECT lo_create(0);
    CREATE TYPE oids AS RANGE (subtype = oid); CREATE TYPE mood AS ENUM ('good');
    CREATE DOMAIN positive AS int; ALTER DOMAIN positive ADD CHECK (VALUE > 0) NOT VALID;
    CREATE ACCESS METHOD second_heap TYPE TABLE HANDLER heap_tableam_handler"""
ORDINARY = "CREATE TABLE {t} (id int, created_at timestamptz, n int, PRIMARY KEY (id, created_at))"
PARTITIONED = f"""{ORDINARY} PARTITION BY RANGE (created_at);
    CREATE TABLE {{t}}_old PARTITION OF {{t}} FOR VALUES FROM ('2024-01-01Z') TO ('2024-02-01Z');
    CREATE TABLE {{t}}_new PARTITION OF {{t}} FOR VALUES FROM ('2026-06-01Z') TO ('2026-07-01Z')"""
ROWS = "INSERT INTO {t} VALUES (1, '2024-01-10Z'), (2, '2026-06-10Z')"
USUAL = """
    ALTER TABLE {t} ADD s serial, ADD i int GENERATED ALWAYS AS (2 * n) STORED, ADD m mood[], ADD c text COLLATE "C",
        ADD language regconfig, ADD l pg_lsn, ADD CHECK (n > 0), ENABLE ROW LEVEL SECURITY, REPLICA IDENTITY FULL;
    ALTER TABLE {leaf} SET (fillfactor = 90, autovacuum_enabled = off), SET ACCESS METHOD second_heap;
    CREATE INDEX ON {leaf} (lower(c)); CREATE STATISTICS {t}_stats ON id, n FROM {leaf};
    CREATE POLICY own ON {leaf} USING (n = 1); GRANT SELECT, UPDATE (n) ON {leaf} TO PUBLIC;
    CREATE TRIGGER touch BEFORE INSERT OR UPDATE OF n ON {leaf} FOR EACH ROW EXECUTE FUNCTION pass();
    CREATE VIEW {t}_view AS TABLE {t}; CREATE FUNCTION f({t}) RETURNS bigint RETURN (SELECT count(*) FROM {t})"""
ANY_TABLE = {
    "": USUAL,
    "column body": "ALTER TABLE {t} ADD body oid",
    "column files": "ALTER TABLE {t} ADD files attachment[]",
    "column spans": "ALTER TABLE {t} ADD spans oids_multirange",
    "regproc values": "ALTER TABLE {t} ADD handler regproc",
    "cannot read back": "ALTER TABLE {t} ADD tree pg_node_tree",
    "positive": "ALTER TABLE {t} ADD amount positive",
    "constraint recent": "ALTER TABLE {t} ADD CONSTRAINT recent CHECK (id > 1) NOT VALID",
    "1000 columns": "ALTER TABLE {t} " + ", ".join(f"ADD c{number} bool" for number in range(997)),
    # A stand-in for Citus, which records this dependency for each of its tables.
    "managed by Citus": """CREATE EXTENSION tcn; UPDATE pg_extension SET extname = 'citus' WHERE extname = 'tcn';
        INSERT INTO pg_depend SELECT 'pg_class'::regclass, '{t}'::regclass, 0, tableoid, oid, 0, 'n'
        FROM pg_extension WHERE extname = 'citus'""",
    "not known to be safe": "ALTER TABLE {leaf} SET (user_catalog_table)",
}
ORDINARY_TABLE = {
    "would return to": "CREATE TABLE {t}_heir () INHERITS ({t})",
    "and has columns that": "CREATE TABLE {t}_other (x int); CREATE TABLE {t}_heir () INHERITS ({t}, {t}_other)",
    "t_tiered is a foreign table": """CREATE EXTENSION file_fdw; CREATE SERVER files FOREIGN DATA WRAPPER file_fdw;
        CREATE FOREIGN TABLE t_tiered () INHERITS ({t}) SERVER files OPTIONS (filename '/dev/null')""",
    "overlap a moved row": "ALTER TABLE {t} ADD EXCLUDE (id WITH =)",
    "stop replicating when": "CREATE PUBLICATION {t} FOR TABLE {t} WITH (publish = 'insert')",
}
PARTITIONED_TABLE = {
    "partitions of its own": """DROP TABLE {leaf};
        CREATE TABLE {leaf} PARTITION OF {t} FOR VALUES FROM ('2024-01-01Z') TO ('2024-02-01Z') PARTITION BY LIST (id);
        CREATE TABLE {t}_all PARTITION OF {leaf} DEFAULT; INSERT INTO {t} VALUES (1, '2024-01-10Z')""",
    "the default partition": "CREATE TABLE {t}_rest PARTITION OF {t} DEFAULT PARTITION BY LIST (id)",
    "rule soft": """CREATE TABLE {t}_rest PARTITION OF {t} DEFAULT;
        CREATE RULE soft AS ON DELETE TO {t}_rest DO INSTEAD NOTHING""",
    "cannot move, because the trigger audit": """CREATE TABLE {t}_rest PARTITION OF {t} DEFAULT;
        INSERT INTO {t} SELECT generate_series(1, 5000), '2023-01-01Z';
        CREATE TRIGGER audit AFTER DELETE ON {t} FOR EACH ROW EXECUTE FUNCTION pass()""",
    "rule frozen": "CREATE RULE frozen AS ON UPDATE TO {leaf} DO INSTEAD NOTHING",
    "views read it directly: recent": "CREATE VIEW recent AS TABLE {leaf}",
    "because rule forward": "CREATE TABLE {t}_in (); CREATE RULE forward AS ON DELETE TO {t}_in DO DELETE FROM {leaf}",
    "unlogged": "ALTER TABLE {leaf} SET UNLOGGED",
    "sequence": "CREATE SEQUENCE {t}_numbers OWNED BY {leaf}.n",
    "publication": "CREATE PUBLICATION {t} FOR TABLE {leaf}",
    "function": "CREATE FUNCTION g({leaf}[]) RETURNS int RETURN 1",
    "policy known": "CREATE TABLE {t}_other (); CREATE POLICY known ON {t}_other USING (EXISTS (TABLE {leaf}))",
    "constraint k": "CREATE TABLE {t}_to (a int, b timestamptz, CONSTRAINT k FOREIGN KEY (a, b) REFERENCES {leaf})",
    "foreign keys refer": "CREATE TABLE {t}_other (a int, b timestamptz, FOREIGN KEY (a, b) REFERENCES {t})",
}


def inspect_tables(site, *names):
    ran = site.tiering("init", *names, "--out", "draft.yaml", "--force", "--json", "--at", NOW)
    assert ran.code == (0 if all(source["is_ready"] for source in ran.json["sources"]) else 3), ran
    return {source["name"].split(".")[1]: source for source in ran.json["sources"]}


def list_alerts(site):
    with site.entered(), open_current_stores() as stores:
        return firing_keys(evaluate_rules({}, collect_obstacles(stores).values, 0.0))


@pytest.mark.parametrize(
    ("definition", "suffix", "changes"),
    [
        pytest.param(ORDINARY, "", ANY_TABLE | ORDINARY_TABLE, id="ordinary"),
        pytest.param(PARTITIONED, "_old", ANY_TABLE | PARTITIONED_TABLE, id="partitioned", marks=pytest.mark.slow),
    ],
)
def test_a_table_is_ready_only_if_it_will_move_and_return(fresh_settings, tmp_path, definition, suffix, changes):
    site = OrdersInstallation.configured(without_mongo(fresh_settings), tmp_path)
    site.sql(SHARED)
    tables = {cause: f"t{number}" for number, cause in enumerate(changes)}
    for cause, table in tables.items():
        site.sql(f"{definition}; {ROWS}; {changes[cause]}".format(t=table, leaf=table + suffix))
    sources = inspect_tables(site, *tables.values())
    misjudged = {}
    for cause, table in tables.items():
        refusals = " ".join(finding["text"] for finding in sources[table]["findings"] if finding["is_blocking"])
        if cause not in refusals or sources[table]["is_ready"] == bool(cause):
            misjudged[cause] = refusals
    assert not misjudged, str(misjudged)
    assert sources[tables[""]]["freed_bytes"] > 0
    if suffix:
        assert sources[tables["partitions of its own"]]["freed_bytes"] == 0


@pytest.mark.parametrize("is_partitioned", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_new_obstacle_pauses_moves_and_nothing_else(fresh_settings, tmp_path, is_partitioned):
    settings = without_mongo(fresh_settings)
    site = OneTableApplication.create(settings, tmp_path, "body oid", "n", is_partitioned=is_partitioned)
    site.ok("install")
    site.ok("plan", "--at", NOW, "--out", "plan.json")
    site.sql("SELECT lo_create(0)")
    assert "vacuumlo" in site.run("t").err
    assert list_alerts(site) == [("MovesPaused", "t")]
    assert "vacuumlo" in site.ok("install").err  # containers start their services only if it succeeds
    for command in (["doctor"], ["plan", "--at", NOW], ["plan", "--apply", "plan.json", "--at", NOW]):
        ran = site.tiering(*command, "--json")
        assert "vacuumlo" in ran.out + ran.err, command
    site.assert_all_in_place("t")

    site.acknowledge(site.run("t").err)
    assert list_alerts(site) == []
    site.move("t", "hot-to-warm")
    assert site.count("t") == 10

    site.set_policy()
    site.own("CREATE TABLE tags (id int, at timestamptz, FOREIGN KEY (id, at) REFERENCES t ON DELETE CASCADE)")
    assert "tags_id_at_fkey" in site.tiering("delete", "t", "--where", "id = 305", "--reason", "wrong").err
    site.assert_same_answer("t")
    site.ok("reconcile")
    site.ok("untier", "t")
    site.assert_all_in_place("t")


@pytest.mark.slow
def test_a_delete_does_not_cascade_through_a_key_to_one_partition(fresh_settings, tmp_path):
    site = OneTableApplication.create(without_mongo(fresh_settings), tmp_path, "v int", "n", is_partitioned=True)
    site.ok("install")
    site.own("""CREATE TABLE tags AS SELECT id, at FROM t_new;
                ALTER TABLE tags ADD FOREIGN KEY (id, at) REFERENCES t_new ON DELETE CASCADE""")
    refusal = site.tiering("delete", "t", "--where", "id = 305", "--reason", "wrong").err
    assert site.count("tags") == 10
    assert "tags_id_at_fkey" in refusal


@pytest.mark.slow
def test_the_widest_table_moves_and_a_wider_one_is_refused(fresh_settings, tmp_path):
    columns = ", ".join(f"c{number} int" for number in range(998))
    site = OneTableApplication.create(without_mongo(fresh_settings), tmp_path, columns, "n")
    assert "at most 999" in site.tiering("install").err
    site.both("ALTER TABLE t DROP c1; DELETE FROM t WHERE id BETWEEN 3 AND 300")
    site.ok("install")
    site.move("t", "hot-to-warm", "warm-to-cold")
    assert site.count("t") == 10
    site.own("ALTER TABLE t ADD one_more int")
    assert "more than 999" in site.run("t").err
    site.own("ALTER TABLE t DROP one_more")
    site.ok("untier", "t")
    site.assert_all_in_place("t")


@pytest.mark.slow
def test_a_new_foreign_key_suggests_the_largest_table_that_nothing_refers_to(fresh_settings, tmp_path):
    shop = OrdersInstallation.open(without_mongo(fresh_settings), tmp_path)
    shop.own("CREATE TABLE issues (order_id int REFERENCES orders ON DELETE SET NULL)")
    hint = shop.run("orders").err
    assert "tiering untier orders" in hint
    assert "leave orders out of the policy" in hint, "no table that could be tiered alone has a time"
    shop.own("ALTER TABLE notes ADD written_at timestamptz")
    assert "such as Shop.notes" in shop.run("orders").err


@pytest.mark.slow
def test_every_table_of_the_ledger_can_be_published(fresh_settings, tmp_path):
    site = OneTableApplication.create(without_mongo(fresh_settings), tmp_path, "v int", "n", is_partitioned=True)
    site.ok("install")
    site.sql("CREATE PUBLICATION everything FOR ALL TABLES")
    site.sql("UPDATE tiering.pin SET shift_seconds = 0")
    assert not site.sql(
        """SELECT relname FROM pg_class WHERE relnamespace = 'tiering'::regnamespace AND relkind = 'r'
           AND relpersistence = 'p' AND relreplident <> 'f' AND pg_get_replica_identity_index(oid) IS NULL"""
    )


@pytest.mark.slow
def test_a_move_inspects_only_its_own_partition(fresh_settings, tmp_path):
    site = OneTableApplication.create(without_mongo(fresh_settings), tmp_path, "v int", "n", is_partitioned=True)
    read_count = "SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) FROM pg_stat_xact_sys_tables"
    create = "CREATE TABLE IF NOT EXISTS p{0} PARTITION OF t FOR VALUES FROM ('{0}-01-01Z') TO ('{0}-02-01Z')"

    def count_catalog_rows(partition_count, partition):
        site.own(";".join(create.format(1000 + number) for number in range(partition_count)))
        with site.entered(), open_current_stores() as stores, stores.hot.transaction("count", "reads") as connection:
            [dataset] = stores.policies.datasets
            for _ in range(2):  # the first pass fills the session's caches
                before = fetch_value(connection, read_count)
                assert not inventory.find_table_obstacles(connection, dataset, TablePart.PARENT)
                assert not inventory.find_partition_obstacles(connection, dataset, partition)
            return fetch_value(connection, read_count) - before

    move_of_30, report_of_30 = (count_catalog_rows(30, partition) for partition in ("Shop.t_old", ""))
    move_of_300, report_of_300 = (count_catalog_rows(300, partition) for partition in ("Shop.t_old", ""))
    assert move_of_300 - move_of_30 < 10 * 270
    assert report_of_300 < 15 * report_of_30


@pytest.mark.slow
def test_only_a_real_replica_needs_the_right_to_see_its_lag(fresh_settings, stack, tmp_path):
    site = OneTableApplication.create(without_mongo(fresh_settings), tmp_path, "v int", "n")
    role = f"mover_{secrets.token_hex(4)}"
    site.sql(f'CREATE ROLE {role}; GRANT USAGE ON SCHEMA "Shop" TO {role}')

    def find_obstacles_beside(application_name):
        receiver = psycopg2.connect(
            stack.postgres.url("postgres"),
            connection_factory=PhysicalReplicationConnection,
            application_name=application_name,
        )
        with closing(receiver), site.entered(), open_current_stores() as stores:
            [dataset] = stores.policies.datasets
            with stores.hot.transaction("inspect", "table") as connection:
                execute(connection, f"SET LOCAL ROLE {role}")
                return inventory.find_table_obstacles(connection, dataset, TablePart.ROWS, ["hidden lag"])

    assert not find_obstacles_beside("tiering")  # the WAL archiver
    [obstacle] = find_obstacles_beside("tiering_replica")
    assert f"GRANT pg_read_all_stats TO {role}" in str(obstacle)
