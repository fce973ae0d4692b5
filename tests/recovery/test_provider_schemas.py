"""An ordinary owner recovers a dump into a new database that has its provider's schemas and extensions."""

import pytest

from tests.support.servers.older_postgres import older_postgres
from tests.support.setups.rented_postgres import RentedServer, RentedShop, run_sql
from tiering.embedded.binaries import find_postgres_bin

pytestmark = pytest.mark.slow

# Like a new Supabase project, and an extension with a configuration table like PostGIS's.
PROVIDED = """
    CREATE SCHEMA auth AUTHORIZATION provider; CREATE SCHEMA realtime AUTHORIZATION provider; SET ROLE provider;
    CREATE FUNCTION auth.uid() RETURNS int LANGUAGE sql AS 'SELECT 1';
    CREATE TABLE auth.users (id serial PRIMARY KEY, email text);
    CREATE TABLE auth.identities (user_id int REFERENCES auth.users);
    CREATE TABLE auth.schema_migrations AS SELECT current_database()::text AS version;
    DO $$ BEGIN EXECUTE format('CREATE TABLE realtime.%I AS SELECT 1', current_database()); END $$;
    GRANT USAGE ON SCHEMA auth, realtime TO owner; GRANT ALL ON ALL TABLES IN SCHEMA auth, realtime TO owner;
    GRANT ALL ON auth.users_id_seq TO owner;
    CREATE TABLE auth.secrets AS SELECT 1;
    RESET ROLE; CREATE PUBLICATION realtime;
    CREATE TABLE spatial_ref_sys (srid int); GRANT SELECT ON spatial_ref_sys TO public;
    CREATE EXTENSION pg_buffercache; ALTER EXTENSION pg_buffercache ADD TABLE spatial_ref_sys;
    UPDATE pg_extension SET extconfig = '{spatial_ref_sys}'::regclass[], extcondition = '{""}'
    WHERE extname = 'pg_buffercache';
"""
APPLICATION = """
    CREATE TABLE profiles (id int DEFAULT auth.uid() REFERENCES auth.users);
    CREATE FUNCTION add_profile() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN INSERT INTO profiles VALUES (NEW.id); RETURN NULL; END';
    CREATE TRIGGER add_profile AFTER INSERT ON auth.users FOR EACH ROW EXECUTE FUNCTION add_profile();
    INSERT INTO auth.users (email) VALUES ('ann'); INSERT INTO auth.identities VALUES (1);
"""
MAY_SKIP_TRIGGERS = "GRANT SET ON PARAMETER session_replication_role TO owner"


@pytest.fixture(scope="module")
def server():
    with older_postgres(18, programs=find_postgres_bin()) as url:
        running = RentedServer(url("postgres"))
        running.admin("CREATE ROLE provider")
        yield running


@pytest.fixture
def shop(server, fresh_settings, tmp_path):
    shop = RentedShop.create(server, fresh_settings, tmp_path)
    server.admin(PROVIDED + MAY_SKIP_TRIGGERS, shop.databases[0])
    shop.allow_to_omit("auth.secrets")
    shop.sql(APPLICATION)
    return shop


def test_a_recovery_fills_the_providers_empty_tables_and_keeps_the_rest(server, shop):
    orders = shop.tier()
    server.admin("INSERT INTO spatial_ref_sys VALUES (1)", shop.databases[0])
    shop.back_up("--no-prove")
    server.admin(f"DROP DATABASE {shop.databases[0]} WITH (FORCE)")
    name = server.create_database()
    server.admin(f"{PROVIDED} ALTER TABLE auth.users ADD phone text; GRANT INSERT ON spatial_ref_sys TO owner", name)
    shop.use(server, name)
    recovered = shop.recover()
    assert recovered.code == 0, recovered.out
    print(recovered.out)
    assert shop.orders() == orders
    shop.sql("INSERT INTO auth.users (email) VALUES ('bob')")
    assert shop.sql("SELECT id, email FROM profiles JOIN auth.users USING (id) ORDER BY 1") == [(1, "ann"), (2, "bob")]
    assert shop.sql("TABLE spatial_ref_sys") == [(1,)]
    assert shop.sql("TABLE auth.schema_migrations") == [(name,)]
    assert "not restored (auth.schema_migrations, realtime." in recovered.out


def restore_after(server, shop, change):
    shop.back_up("--no-prove")
    name = server.create_database()
    server.admin(PROVIDED + change, name)
    return server.url(name), shop.tiering("restore", "--store", "postgresql", "--into", server.url(name), "--json")


def test_a_configuration_table_that_the_role_may_not_write_is_named(server, shop):
    _, restored = restore_after(server, shop, "")
    assert "may not write them (public.spatial_ref_sys)" in restored.json["what"]


def test_a_providers_table_that_drops_rows_fails_the_restore(server, shop):
    trigger = """CREATE FUNCTION auth.skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
                 CREATE TRIGGER skip BEFORE INSERT ON auth.identities FOR EACH ROW EXECUTE FUNCTION auth.skip();
                 ALTER TABLE auth.identities ENABLE ALWAYS TRIGGER skip"""
    _, restored = restore_after(server, shop, trigger)
    assert "auth.identities is 0 instead of 1" in restored.out


REFUSALS = {
    "in-use": ("INSERT INTO auth.users VALUES (7)", "auth.users has rows"),
    "ours": ("ALTER TABLE auth.secrets OWNER TO owner", "such as auth.secrets"),
    "read-only": ("REVOKE INSERT ON auth.users FROM owner", "rows of auth.users"),
    "missing": ("DROP TABLE auth.identities", "rows of auth.identities"),
    "triggers": ("REVOKE SET ON PARAMETER session_replication_role FROM owner", "may not suspend"),
}


@pytest.mark.parametrize(("change", "reason"), REFUSALS.values(), ids=REFUSALS)
def test_an_unfit_database_is_refused_before_it_is_written(server, shop, change, reason):
    url, restored = restore_after(server, shop, change)
    assert reason in restored.out
    assert not run_sql(url, "SELECT FROM pg_extension WHERE extname = 'citext'")
