"""A partition returns as it left. The oracle is `pg_dump --schema-only`, of the table itself or of an untiered twin."""

import json
from contextlib import closing

import psycopg2
import pytest

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW
from tests.support.setups.shop import OrdersInstallation

slow = pytest.mark.slow

# Predefined roles stand in for the owner's, because roles outlive a test's database.
TENANT = "pg_signal_backend"
TABLES = """
CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''fired''; END';
CREATE FUNCTION is_shown(n int) RETURNS boolean IMMUTABLE RETURN n < 100;
CREATE TABLE pages (id int PRIMARY KEY);
CREATE TABLE views (id int, at timestamptz, who text COLLATE "C" DEFAULT 'nobody', page int REFERENCES pages,
                    n int CONSTRAINT positive CHECK (n > 0), note text COMPRESSION pglz, PRIMARY KEY (at, id))
    PARTITION BY RANGE (at);
CREATE TABLE others PARTITION OF views DEFAULT;
CREATE TABLE june PARTITION OF views FOR VALUES FROM ('2026-06-01Z') TO ('2026-07-01Z');
CREATE TABLE january (note text, n int CONSTRAINT positive CHECK (n > 0), page int CONSTRAINT z REFERENCES pages,
                      who text COLLATE "C", at timestamptz, id int, CONSTRAINT "my key" PRIMARY KEY (at, id));
ALTER TABLE views ATTACH PARTITION january FOR VALUES FROM ('2025-01-01Z') TO ('2025-02-01Z');
INSERT INTO pages VALUES (1);
INSERT INTO views SELECT n, timestamptz '2025-01-01Z' + n * interval '1 h', 'tenant' || n % 8, 1, n
FROM generate_series(1, 160) n;
INSERT INTO views VALUES (0, '2026-06-15Z');
"""
PROTECT = f"""
ALTER TABLE {{0}} ENABLE ROW LEVEL SECURITY, REPLICA IDENTITY FULL;
CREATE POLICY of_{{0}} ON {{0}} FOR SELECT TO {TENANT} USING (who = 'tenant1');
GRANT SELECT ON {{0}} TO {TENANT};
"""
SETTINGS = f"""
CREATE INDEX by_time ON views USING brin (at) WITH (pages_per_range = 4);
ALTER INDEX january_at_idx RESET (pages_per_range);
ALTER INDEX january_at_idx RENAME TO "100% {{brin}}";
ALTER INDEX "my key" SET (fillfactor = 60);
ALTER TABLE january ADD CONSTRAINT adopted UNIQUE (n, at);
CREATE UNIQUE INDEX ON views (n, at);
CREATE INDEX by_who ON january (lower(who)) WHERE is_shown(n);
ALTER INDEX by_who ALTER 1 SET STATISTICS 7;
ALTER TABLE views ALTER who SET STORAGE MAIN;
ALTER TABLE january ADD CONSTRAINT own CHECK (who NOT LIKE '%\\_{{}}') NO INHERIT, ADD CHECK (n > 9) NOT VALID,
    ADD CONSTRAINT again FOREIGN KEY (page) REFERENCES pages, ADD FOREIGN KEY (n) REFERENCES pages NOT VALID,
    ADD EXCLUDE (id WITH =), ALTER n SET NOT NULL, ALTER n SET DEFAULT 77, ALTER n SET STATISTICS 5,
    ALTER n SET (n_distinct = -1), ALTER note SET STORAGE EXTERNAL, CLUSTER ON "my key",
    SET (fillfactor = 70, toast.autovacuum_enabled = off);
ALTER TABLE january REPLICA IDENTITY USING INDEX adopted, FORCE ROW LEVEL SECURITY, OWNER TO pg_monitor;
CREATE POLICY narrow ON january AS RESTRICTIVE USING (is_shown(n))
    WITH CHECK (EXISTS (SELECT FROM pages WHERE pages.id = january.page));
CREATE TRIGGER own BEFORE INSERT ON january FOR EACH ROW WHEN (new.n > 0) EXECUTE FUNCTION refuse('a');
CREATE CONSTRAINT TRIGGER deferred AFTER UPDATE ON january INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION refuse();
CREATE TRIGGER inherited AFTER UPDATE ON views FOR EACH ROW EXECUTE FUNCTION refuse();
ALTER TABLE january ENABLE ALWAYS TRIGGER own, DISABLE TRIGGER inherited;
CREATE STATISTICS of_views ON who, n FROM views;
CREATE STATISTICS of_january (ndistinct) ON who, n FROM january;
ALTER STATISTICS of_january SET STATISTICS 9;
GRANT UPDATE (who, n) ON january TO {TENANT} WITH GRANT OPTION;
GRANT INSERT ON january TO PUBLIC;
REVOKE TRUNCATE ON january FROM pg_monitor;
"""
COMMENTED = (
    "TABLE january", "COLUMN january.n", "COLUMN views.who", 'INDEX "my key"', "INDEX by_time",
    "CONSTRAINT own ON january", "TRIGGER own ON january", "POLICY narrow ON january", "STATISTICS of_january",
)  # fmt: skip


class ViewsInstallation(OrdersInstallation):
    policy = """
telemetry: {hot_to_warm: 3mo, warm_to_cold: 6mo, retention: 20y}
datasets: {views: {class: telemetry, table: Shop.views, time_column: at, unit: 1mo, key: [id]}}
"""

    def move(self):
        self.ok("install")
        self.ok("run", "hot-to-warm", "--at", NOW)
        assert self.sql("SELECT row_count FROM tiering.unit") == [(160,)]

    def count_as_tenant(self):
        self.sql(f'GRANT USAGE ON SCHEMA "Shop" TO {TENANT}')
        return self.own(f"SET ROLE {TENANT}; SELECT count(*) FROM january")[0][0]


@pytest.fixture
def owner(fresh_settings, tmp_path):
    site = ViewsInstallation.configured(without_mongo(fresh_settings), tmp_path)
    site.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
    site.both(TABLES)
    return site


@pytest.fixture
def tablespace(owner):
    with closing(psycopg2.connect(owner.setting("hot_pg_url"), options="-c allow_in_place_tablespaces=on")) as admin:
        admin.autocommit = True
        name = admin.info.dbname
        admin.cursor().execute(f"CREATE TABLESPACE {name} LOCATION ''")
        yield name
        for kind in ("TABLE", "INDEX"):
            admin.cursor().execute(f"ALTER {kind} ALL IN TABLESPACE {name} SET TABLESPACE pg_default")
        admin.cursor().execute(f"DROP TABLESPACE {name}")


@pytest.mark.parametrize("wal_budget", ["4GB", pytest.param("1kB", marks=slow)])
def test_the_dump_is_the_same_after_untier(owner, tablespace, wal_budget):
    """The budget decides whether the indexes are built after the rows or before them."""
    owner.own(PROTECT.format("january") + SETTINGS)
    owner.own("".join(f"COMMENT ON {target} IS 'it''s 100% \\ {{}}';" for target in COMMENTED))
    owner.own(f'ALTER TABLE january SET TABLESPACE {tablespace}; ALTER INDEX "my key" SET TABLESPACE {tablespace}')
    before = owner.dump()
    owner.move()
    owner.ok("run", "to-cold", "--at", NOW)
    owner.ok("undo", "views/2025-01-01", "--reason", "test", "--at", NOW)
    owner.sql("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO PUBLIC")
    owner.set_policy(("datasets:", f"sweep: {{wal_budget: {wal_budget}}}\ndatasets:"))
    owner.ok("untier", "views")
    assert owner.dump() == before
    owner.assert_all_in_place("views")


@slow
def test_it_follows_the_migrations_that_it_has_missed(owner):
    owner.both(PROTECT.format("january") + SETTINGS)
    owner.move()
    owner.twin("DROP TRIGGER own ON january")
    owner.both("""ALTER TABLE views RENAME who TO tenant; ALTER TABLE views RENAME n TO who;
                  ALTER TABLE views ADD n int DEFAULT 3, DROP CONSTRAINT positive, ADD CHECK (id > 50) NOT VALID;
                  DROP INDEX by_time; CREATE INDEX ON views (page);
                  CREATE TRIGGER own AFTER UPDATE ON views FOR EACH ROW EXECUTE FUNCTION refuse();
                  ALTER TABLE views ENABLE ALWAYS TRIGGER own""")
    owner.ok("untier", "views")
    assert owner.dump() == owner.dump("twin")
    owner.assert_all_in_place("views")


@slow
def test_a_column_that_was_dropped_and_added_again_comes_last(owner):
    owner.move()
    owner.both("ALTER TABLE views DROP note")
    owner.ok("convert", "views", "--discard", "note")
    owner.both("ALTER TABLE views ADD note text")
    owner.ok("untier", "views")
    assert owner.dump() == owner.dump("twin")


@slow
def test_a_partition_of_our_own_layout_returns_too(owner):
    owner.own(PROTECT.format("january") + "CREATE STATISTICS pairs ON who, n FROM january; DROP TABLE others")
    owner.sql('ALTER SCHEMA "Shop" RENAME TO hot')
    owner.set_policy(("table: Shop.views, ", ""), ("[id]", "[at, id]"))
    owner.move()
    owner.ok("untier", "views")
    owner.twin(PROTECT.format("january") + "CREATE STATISTICS pairs ON who, n FROM january")
    assert [line for line in owner.dump("hot") if "january" in line] == [
        line for line in owner.dump("twin") if "january" in line
    ]


@slow
def test_without_one_of_its_policies_it_shows_no_row(owner, caplog):
    owner.own(PROTECT.format("january") + "CREATE POLICY narrow ON january AS RESTRICTIVE USING (is_shown(n))")
    owner.move()
    owner.own("ALTER FUNCTION is_shown RENAME TO is_visible")
    refusal = owner.tiering("untier", "views")
    assert refusal.code == 1
    assert "acknowledge: [lost_policies]" in refusal.err
    owner.set_policy(("key: [id]", "key: [id], acknowledge: [lost_policies]"))
    result = owner.ok("untier", "views")
    assert owner.count_as_tenant() == 0
    assert "CREATE POLICY narrow" in result.err + caplog.text


@slow
@pytest.mark.parametrize(("other_tenant", "visible_count"), [("tenant1", 20), ("tenant2", 0)])
def test_without_a_record_it_is_no_more_open_than_its_siblings(owner, other_tenant, visible_count):
    owner.own(PROTECT.format("january") + PROTECT.format("june"))
    owner.own(PROTECT.format("others").replace("tenant1", other_tenant))
    owner.move()
    objects = [["grant", "GRANT SELECT ON", f"TO {TENANT}"], ["index", "CREATE INDEX by_n ON", "USING btree (n)"]]
    as_in_0_4 = json.dumps({"partition_objects": objects})
    owner.sql(f"UPDATE tiering.move SET details = details - 'partition_definition' || '{as_in_0_4}'")
    owner.sql("UPDATE tiering.schema_version SET version_num = '7'")
    owner.ok("untier", "views")
    assert owner.count_as_tenant() == visible_count
    identity = "SELECT relreplident FROM pg_class JOIN pg_index ON indrelid = oid WHERE indexrelid = 'by_n'::regclass"
    assert owner.own(identity) == [("f",)]


@slow
def test_it_gets_the_protection_that_its_siblings_got_meanwhile(owner):
    owner.own(f"GRANT SELECT ON january TO {TENANT}; ALTER TABLE views ENABLE ROW LEVEL SECURITY")
    owner.move()
    owner.own(PROTECT.format("june"))
    owner.ok("untier", "views")
    assert owner.count_as_tenant() == 20


@slow
def test_its_own_default_does_not_replace_a_late_null(owner):
    owner.own("ALTER TABLE january ALTER n SET NOT NULL, ALTER n SET DEFAULT 77")
    owner.move()
    owner.both("INSERT INTO views VALUES (500, '2025-01-20Z')")
    owner.ok("run", "merge", "--at", NOW)
    owner.tiering("untier", "views")
    owner.assert_same_answer("views")
    owner.own("ALTER TABLE january ALTER n DROP NOT NULL")
    owner.ok("untier", "views")
    owner.assert_all_in_place("views")
