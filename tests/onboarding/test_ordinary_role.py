"""Tables move and return under a role that is no superuser, and only a member of their owner."""

import re

import pytest
from psycopg2.extensions import make_dsn

from tests.support.setups.application import OneTableApplication
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW

SURROUNDINGS = """
    CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN new; END';
    CREATE TABLE pages (id int PRIMARY KEY); INSERT INTO pages VALUES (1);
    ALTER TABLE t ADD FOREIGN KEY (page) REFERENCES pages, ENABLE ROW LEVEL SECURITY;
    ALTER TABLE {leaf} ENABLE ROW LEVEL SECURITY, REPLICA IDENTITY FULL, SET (fillfactor = 70), ADD CHECK (id > 0);
    CREATE POLICY own ON {leaf} USING (who = current_user::text); GRANT SELECT, UPDATE (who) ON {leaf} TO PUBLIC;
    CREATE TRIGGER touch BEFORE UPDATE ON {leaf} FOR EACH ROW EXECUTE FUNCTION pass();
    CREATE INDEX "who USING x (y)" ON {leaf} (who); CREATE STATISTICS pairs ON id, page FROM {leaf}"""


def create_sites(settings, directory, *, is_partitioned=True):
    """Return the administrator's view of an application, Tiering's, and the role that owns the tables."""
    settings = without_mongo(settings)
    admin = OneTableApplication.configured(settings, directory)
    [(database,)] = admin.sql("SELECT current_database()")
    owner = f"{database}_app"
    role = f"{database}_mover"
    admin.sql(f"""CREATE ROLE {owner}; CREATE ROLE {role} LOGIN PASSWORD 'secret' IN ROLE {owner};
                  GRANT CREATE ON DATABASE {database} TO {role}""")
    before = f'GRANT ALL ON SCHEMA "Shop", twin TO {owner}; SET ROLE {owner}; CREATE DOMAIN login AS text'
    columns = "who login, page int"
    admin.create(settings, directory, columns, "'user' || n, 1", before=before, is_partitioned=is_partitioned)
    admin.both(f"SET ROLE {owner}; " + SURROUNDINGS.format(leaf="t_old" if is_partitioned else "t"))
    url = make_dsn(admin.setting("hot_pg_url"), user=role, password="secret")
    (directory / "mover").mkdir()
    mover = admin.configured(settings.model_copy(update={"hot_pg_url": url, "warm_pg_url": url}), directory / "mover")
    return admin, mover, owner


@pytest.mark.parametrize("is_partitioned", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_rows_and_definitions_return(fresh_settings, tmp_path, is_partitioned):
    admin, mover, owner = create_sites(fresh_settings, tmp_path, is_partitioned=is_partitioned)
    mover.ok("install")
    assert admin.sql("SELECT has_schema_privilege(%s, 'hot', 'CREATE')", (owner,)) == [(False,)]
    mover.move("t", "hot-to-warm")
    assert admin.count("t") == 10
    admin.both(f"SET ROLE {owner}; INSERT INTO t VALUES (400, '2025-01-20Z')")
    mover.assert_same_answer("t")
    mover.ok("untier", "t")
    admin.assert_all_in_place("t")
    assert admin.dump() == admin.dump("twin")


@pytest.mark.slow
def test_a_missing_privilege_costs_no_part_of_a_partition(fresh_settings, tmp_path):
    admin, mover, owner = create_sites(fresh_settings, tmp_path)
    admin.own(f"""ALTER FUNCTION pass OWNER TO current_user; REVOKE ALL ON FUNCTION pass FROM PUBLIC;
                  REVOKE CREATE ON SCHEMA "Shop" FROM {owner}; REVOKE REFERENCES ON pages FROM {owner};
                  CREATE TABLE others PARTITION OF t DEFAULT; ALTER TABLE others OWNER TO {owner}""")
    [source] = mover.tiering("init", "Shop.t", "--out", "draft.yaml", "--json", "--at", NOW).json["sources"]
    assert not source["is_ready"]
    mover.ok("install")
    grants = set(re.findall("`(GRANT .*?)`", mover.run("t").err))
    assert (len(grants), admin.count("t")) == (3, 310)
    admin.sql("; ".join(grants))
    before = admin.dump()
    mover.move("t", "hot-to-warm")

    [grant] = [grant for grant in grants if "EXECUTE" in grant]
    admin.sql(grant.replace("GRANT", "REVOKE").replace(" TO ", " FROM "))
    assert "permission denied for function" in mover.tiering("untier", "t").err
    mover.assert_same_answer("t")
    admin.sql(grant)
    mover.ok("untier", "t")
    assert admin.dump() == before
