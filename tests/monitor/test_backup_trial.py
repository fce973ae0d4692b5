"""`doctor` agrees with `backup` on servers that were made unfit from outside."""

from contextlib import closing
from urllib.parse import urlsplit

import pytest
from pydantic import SecretStr

from tests.support.servers.sharded_mongo import sharded_cluster
from tests.support.setups.installation import Installation
from tests.support.setups.rented_postgres import RentedShop, rented_server
from tiering.stores.redis.errors import connect_node, connect_redis

pytestmark = pytest.mark.slow

# As in pg_cron.sql. Only an extension's script may call pg_extension_config_dump, which makes this update.
CRON = """
    CREATE SCHEMA cron; CREATE SEQUENCE cron.jobid_seq;
    CREATE TABLE cron.job (jobid bigint DEFAULT nextval('cron.jobid_seq'), username text DEFAULT current_user);
    GRANT SELECT ON cron.job TO public; ALTER TABLE cron.job ENABLE ROW LEVEL SECURITY;
    INSERT INTO cron.job DEFAULT VALUES;
    CREATE EXTENSION pg_buffercache; ALTER EXTENSION pg_buffercache ADD SCHEMA cron;
    ALTER EXTENSION pg_buffercache ADD TABLE cron.job; ALTER EXTENSION pg_buffercache ADD SEQUENCE cron.jobid_seq;
    UPDATE pg_extension SET extconfig = '{cron.job, cron.jobid_seq}'::regclass[], extcondition = '{"", ""}'
    WHERE extname = 'pg_buffercache';
"""


@pytest.fixture(scope="module")
def server():
    with rented_server() as running:
        yield running


@pytest.fixture
def shop(server, fresh_settings, tmp_path):
    shop = RentedShop.create(server, fresh_settings, tmp_path)
    shop.set("scratch_pg_url", server.url("postgres"))
    return shop


@pytest.fixture
def router_url(tmp_path):
    with sharded_cluster(tmp_path) as url:
        yield url


def configured(settings, directory, **changes):
    return Installation.configured(settings.model_copy(update=changes), directory)


def with_login(url, user):
    parts = urlsplit(url.get_secret_value())
    return SecretStr(parts._replace(netloc=f"{user}:of-a-test@{parts.netloc.rpartition('@')[2]}").geturl())


def remarks_on(site, store, topic="backups"):
    remarks = site.tiering("doctor", "--json").json["remarks"]
    return [remark for remark in remarks if (remark["server"], remark["topic"]) == (f"{store}/main", topic)]


def assert_both_refuse(site, store, reason, verdict="problem"):
    remarks = remarks_on(site, store)
    assert [remark["verdict"] for remark in remarks] == [verdict]
    assert reason in f"{remarks[0]['text']} {remarks[0]['remedy']}"
    backup = site.tiering("backup", store, "--no-prove", "--json")
    assert backup.code != 0
    assert reason in backup.out


@pytest.mark.parametrize(
    ("grants", "names"),
    [
        ("", "cron.job, cron.jobid_seq"),
        ("GRANT USAGE ON SCHEMA cron TO owner; GRANT SELECT ON cron.jobid_seq TO owner", "cron.job"),
    ],
    ids=["no privilege", "row-level security"],
)
def test_the_unreadable_configuration_of_an_extension_is_omitted_and_named(server, shop, grants, names):
    server.admin(CRON + grants, shop.databases[0])
    shop.allow_to_omit("cron.*")
    backup = shop.back_up()
    assert backup["state"] == "PROVEN"
    assert backup["consistency"].endswith(f"cannot read in full: {names}")
    assert remarks_on(shop, "postgresql")[-1]["text"].endswith(f"cannot read in full: {names}")


@pytest.mark.parametrize(
    ("sabotage", "reason"),
    [
        ("SELECT lo_from_bytea(0, 'of another role')", "permission denied for large object"),
        ("REVOKE SELECT ON pg_event_trigger FROM public", "permission denied for table pg_event_trigger"),
        ("ALTER TABLE orders FORCE ROW LEVEL SECURITY", "cannot read every row of public.orders"),
    ],
    ids=["large object", "catalog", "tiered table"],
)
def test_what_stops_pg_dump_is_not_ok(server, shop, sabotage, reason):
    server.admin(sabotage, shop.databases[0])
    assert_both_refuse(shop, "postgresql", reason)


def test_what_stops_a_physical_backup_is_not_ok(server, shop):
    name = shop.databases[0]
    server.admin("CREATE ROLE replicator LOGIN REPLICATION IN ROLE owner, pg_read_all_settings")
    for tier in ("hot", "warm"):
        shop.set(f"{tier}_pg_url", server.url(name, "replicator"))
    server.admin("REVOKE SELECT ON pg_settings FROM public", name)
    assert "pg_settings" in shop.tiering("backup", "postgresql", "--json").out
    assert remarks_on(shop, "postgresql")[-1]["verdict"] == "problem"


def test_backups_without_a_key_are_not_ok(fresh_settings, tmp_path):
    site = configured(fresh_settings, tmp_path, backup_key=None)
    assert_both_refuse(site, "postgresql", "TIERING_BACKUP_KEY", "not checked")


def test_a_sharded_cluster_is_refused_with_a_tool_that_can_back_it_up(fresh_settings, tmp_path, router_url):
    site = configured(fresh_settings, tmp_path, hot_mongo_url=router_url, warm_mongo_url=router_url)
    assert_both_refuse(site, "mongodb", "Percona Backup for MongoDB")


def test_moves_by_a_mongodb_user_who_may_only_read_are_not_ok(fresh_settings, tmp_path):
    with configured(fresh_settings, tmp_path).mongo() as database:
        admin = database.client.admin
        admin.command("createUser", "doctors_reader", pwd="of-a-test", roles=["readAnyDatabase"])
        try:
            url = with_login(fresh_settings.hot_mongo_url, "doctors_reader")
            site = configured(fresh_settings, tmp_path, hot_mongo_url=url, warm_mongo_url=url)
            assert [remark["verdict"] for remark in remarks_on(site, "mongodb", "moves")] == ["limit"]
        finally:
            admin.command("dropUser", "doctors_reader")


def test_redis_is_asked_for_the_right_to_replicate_but_for_no_snapshot(fresh_settings, tmp_path, redis_url):
    with closing(connect_redis(redis_url)) as client, closing(connect_node(redis_url)) as node:
        client.execute_command("ACL SETUSER", "no_psync", "on", ">of-a-test", "~*", "&*", "+@all", target_nodes="all")
        try:
            site = configured(fresh_settings, tmp_path, redis_url=with_login(redis_url, "no_psync"))
            snapshot_count = node.info("stats")["sync_full"]
            assert [remark["verdict"] for remark in remarks_on(site, "redis")] == ["ok"]
            assert node.info("stats")["sync_full"] == snapshot_count
            client.execute_command("ACL SETUSER", "no_psync", "-psync", target_nodes="all")
            assert_both_refuse(site, "redis", "psync")
        finally:
            client.execute_command("ACL DELUSER", "no_psync", target_nodes="all")
