"""Backups of a server that applications have used for years, by a role that has only what `tiering doctor` names."""

import json
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import psycopg2
import pytest
import redis
from pydantic import SecretStr

from tests.support.setups.installation import Installation
from tests.support.wait import wait_until
from tiering.embedded import Stack

pytestmark = pytest.mark.slow

ODD = "a shop/ü?%20#"
OBJECTS = """
    CREATE SCHEMA tools; CREATE EXTENSION amcheck SCHEMA tools; CREATE EXTENSION postgres_fdw; CREATE EXTENSION seg;
    CREATE TABLE rentals (id int PRIMARY KEY, days int, rights aclitem, per_day int GENERATED ALWAYS AS (9 / days));
    INSERT INTO rentals VALUES (1, 0, '=r/tiering'), (2, 0, NULL);
    ALTER TABLE rentals ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
    CREATE MATERIALIZED VIEW by_category AS SELECT id FROM rentals WITH NO DATA; CREATE INDEX ON by_category (id);
    CREATE UNLOGGED TABLE carts (id serial PRIMARY KEY); INSERT INTO carts DEFAULT VALUES;
    CREATE TABLE "no %s columns" (); SELECT lo_from_bytea(0, 'a large object');
    CREATE SERVER retired FOREIGN DATA WRAPPER postgres_fdw;
    CREATE TABLE sales (id int); CREATE FOREIGN TABLE old_sales () INHERITS (sales) SERVER retired;
    CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY HASH (id);
    CREATE FUNCTION tenant(int) RETURNS text IMMUTABLE LANGUAGE plpgsql
        AS $$ BEGIN RETURN current_setting('app.tenant'); END $$;
    SET app.tenant = 'one'; CREATE INDEX by_tenant ON rentals (tenant(id));
    CREATE TABLE shapes (shape seg); INSERT INTO shapes VALUES ('1..2');
    UPDATE pg_proc SET probin = '$libdir/absent' WHERE probin = '$libdir/seg';
    UPDATE pg_extension SET extversion = '99' WHERE extname = 'seg'"""
"""The last statements make `seg` an extension that the machine of the test restore does not have."""

NO_DDL = """
    CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no DDL'; END $$;
    CREATE EVENT TRIGGER no_ddl ON ddl_command_start EXECUTE FUNCTION refuse()"""
DATABASES = (
    f'CREATE DATABASE "{ODD}"',
    "CREATE DATABASE legacy TEMPLATE template0 ENCODING SQL_ASCII LOCALE_PROVIDER libc LOCALE 'C'",
    "CREATE ROLE clerk",
)
SETTINGS = (
    "ALTER DATABASE legacy SET default_transaction_read_only = on",
    "ALTER DATABASE legacy SET search_path = ''",
    f'ALTER DATABASE "{ODD}" SET role = clerk',
    "ALTER DATABASE template1 ALLOW_CONNECTIONS false",
    "DROP DATABASE postgres",
    "UPDATE pg_database SET datconnlimit = -2 WHERE datname = 'trading_warm'",  # as after an interrupted DROP
)
ONLY_POSTGRES = (
    "[redis, postgresql_primary, trading_api], rto: 15min, rpo: 1min",
    "[postgresql_primary], rto: 1h, rpo: 15min",
)


@contextmanager
def installed(*services):
    with tempfile.TemporaryDirectory(prefix="tiering-stock-") as directory:
        Path(directory).chmod(0o755)
        with Stack(Path(directory, "stack"), services={"postgres", "s3", *services}) as stack:
            site = Installation.configured(stack.settings(), directory)
            site.ok("install", "--class", "audit_logs")
            yield stack, site


def run(stack, database, *statements):
    url = stack.postgres.url("trading")
    with closing(psycopg2.connect(url, dbname=database, client_encoding="UTF8")) as connection:
        connection.autocommit = True
        for statement in statements:
            connection.cursor().execute(statement)


@contextmanager
def archiving(site, store):
    command = [sys.executable, "-m", "tiering.cli", "stream", store, "--no-full"]
    with subprocess.Popen(command, cwd=site.directory) as stream:
        try:
            yield stream
        finally:
            stream.terminate()
    assert stream.returncode == 0


def wait_archived(site, stream):
    [(end,)] = site.sql("SELECT pg_current_wal_flush_lsn()::text")
    stored = "SELECT 1 FROM pg_replication_slots WHERE active AND restart_lsn >= %s"
    wait_until(lambda: stream.poll() is not None or site.sql(stored, (end,)), "the WAL is archived")


def states(site):
    return sorted((one["kind"], one["state"]) for one in site.ok("backups", "--json").json["backups"])


def remedies(site, store):
    """Return what the doctor's remedies for backups have in backticks."""
    remarks = site.tiering("doctor", "--json").json["remarks"]
    found = [one["remedy"] for one in remarks if (one["server"], one["topic"]) == (f"{store}/main", "backups")]
    assert found, remarks
    return re.findall("`(.+?)`", " ".join(found))


def log_in(stack, site, login, *names):
    settings = stack.settings()
    urls = {name: re.sub("//.*@", f"//{login}@", getattr(settings, name).get_secret_value()) for name in names}
    changed = settings.model_copy(update={name: SecretStr(url) for name, url in urls.items()})
    Installation.configured(changed, site.directory)


def test_ordinary_objects_fail_no_test_restore_or_drill(caplog):
    with installed() as (stack, site):
        # The server of the test restore lacks the extension seg and the setting app.tenant.
        patterns = "['*public.shapes', '*public.by_tenant*']"
        may_omit = "  postgresql:\n    full:", f"  postgresql:\n    may_omit: {patterns}\n    full:"
        site.set_policy(ONLY_POSTGRES, ("probe: 1s", "probe: 10min"), may_omit)
        site.sql("ALTER SYSTEM SET max_prepared_transactions = 1")
        stack.restart("postgres")
        site.sql("ALTER SYSTEM RESET max_prepared_transactions")  # as if it were set outside the data directory
        run(stack, "trading", *DATABASES)
        for database in ("trading", ODD):
            run(stack, database, f"SET search_path = public; {OBJECTS}")
            with suppress(psycopg2.IntegrityError):
                run(stack, database, "CREATE UNIQUE INDEX CONCURRENTLY invalid ON rentals (days)")
        run(stack, "legacy", 'CREATE TABLE "Bücher" (id int PRIMARY KEY)', NO_DDL)
        run(stack, ODD, "BEGIN; LOCK sales; PREPARE TRANSACTION 'forgotten'")
        run(stack, "trading", *SETTINGS)
        with archiving(site, "postgresql") as stream:
            site.ok("backup", "postgresql")
            site.ok("heartbeat", "--seconds", "3")  # after the backup, so the oldest recovery point has none
            wait_archived(site, stream)
            site.ok("drill", "--tier", "1", "--incident", "complete_outage", "--seed", "1")
        assert states(site) == [("full", "PROVEN")]
        assert "public.shapes" in caplog.text
        assert "by_tenant was not compared with its table" in caplog.text


def test_a_lost_file_and_an_incomplete_index_still_fail():
    with installed() as (stack, site):
        run(stack, "trading", "CREATE TABLE lost AS SELECT 1 id; CREATE TABLE short (id int PRIMARY KEY)")
        ready = "UPDATE pg_index SET indisready = {} WHERE indrelid = 'short'::regclass"
        run(stack, "trading", ready.format("false"), "INSERT INTO short VALUES (1)", ready.format("true"), "CHECKPOINT")
        [(path,)] = site.sql("SELECT pg_relation_filepath('lost')")
        shutil.move(stack.directory / "postgres" / path, site.directory)
        ran = site.tiering("backup", "postgresql", "--json")
        assert re.search("lost: could not open file.*lacks matching index tuple", ran.out)
        assert states(site) == [("full", "FAILED")]


def test_a_postgresql_role_needs_only_what_doctor_names():
    with installed() as (stack, site):
        revoked = "REVOKE CONNECT ON DATABASE prefect FROM public; REVOKE ALL ON FUNCTION pg_available_wal_summaries"
        owner = """CREATE ROLE "Ops" LOGIN PASSWORD 'x'; ALTER DATABASE trading_warm OWNER TO "Ops\""""
        run(stack, "trading_warm", owner, f"{revoked} FROM public")
        hba = stack.directory / "postgres" / "pg_hba.conf"
        hba.write_text("host all all 127.0.0.1/32 scram-sha-256\n")
        site.sql("SELECT pg_reload_conf()")
        log_in(stack, site, "Ops:x", "hot_pg_url", "warm_pg_url")
        env = site.directory / ".env"
        own_buckets = "".join(f"TIERING_{use.upper()}_BUCKET=ops-{use}\n" for use in ("lake", "backup", "files"))
        env.write_text(env.read_text().replace("/trading'", "/trading_warm'") + own_buckets)
        site.ok("install", "--class", "audit_logs")
        site.set_policy(("  postgresql:\n    full", "  postgresql:\n    method: physical\n    full"))
        assert site.tiering("backup", "postgresql").code == 1
        site.set_policy()
        for remedy in remedies(site, "postgresql"):
            if remedy.startswith("host "):
                hba.write_text(f"{remedy}\n{hba.read_text()}")
            else:
                run(stack, "trading_warm", remedy)
        assert remedies(site, "postgresql") == []
        with archiving(site, "postgresql") as stream:
            site.ok("backup", "postgresql")
            site.add_audit_events(datetime.now(UTC), 1)
            site.ok("backup", "postgresql", "--kind", "incremental")
            wait_archived(site, stream)
        assert states(site) == [("full", "PROVEN"), ("incremental", "PROVEN")]


def test_a_mongodb_user_needs_only_what_doctor_names():
    with installed("mongo") as (stack, site), site.mongo() as database:
        admin = database.client.admin
        admin.command("createUser", "ops", pwd="x", roles=[{"role": "readWrite", "db": database.name}])
        log_in(stack, site, "ops:x", "hot_mongo_url", "warm_mongo_url")
        assert site.tiering("backup", "mongodb").code == 1
        [grant] = re.findall(r'getSiblingDB\("admin"\).grantRolesToUser\((.*)\)', " ".join(remedies(site, "mongodb")))
        user, roles = json.loads(f"[{grant}]")
        admin.command("grantRolesToUser", user, roles=roles)
        assert remedies(site, "mongodb") == []
        site.ok("backup", "mongodb")
        with archiving(site, "mongodb") as stream:
            where = {"Bucket": "tiering-backup", "Prefix": "log/mongodb/"}
            s3 = site.s3()
            wait_until(lambda: stream.poll() is not None or s3.list_objects_v2(**where)["KeyCount"], "the oplog")
        assert states(site) == [("full", "PROVEN")]


def test_a_redis_user_needs_only_what_doctor_names():
    with installed("redis") as (stack, site), redis.RedisCluster.from_url(site.setting("redis_url")) as cluster:
        rules = ["on", ">x", "~*", "+@all", "-@admin"]
        cluster.execute_command("ACL SETUSER", "ops", *rules, target_nodes=cluster.ALL_NODES)
        log_in(stack, site, "ops:x", "redis_url")
        assert site.tiering("backup", "redis").code == 1
        [granted] = remedies(site, "redis")
        cluster.execute_command("ACL SETUSER", "ops", *granted.split(), target_nodes=cluster.ALL_NODES)
        for kind in ("full", "aof"):
            site.ok("backup", "redis", "--kind", kind)
        assert states(site) == [("aof", "PROVEN"), ("full", "PROVEN")]
