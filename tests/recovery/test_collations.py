"""A changed collation version is reported by `doctor`, a drill and a recovery, and their advice ends it."""

import re
import signal

import pytest

from tests.support.servers.debian_postgres import DebianServer
from tests.support.setups.drill import POLICIES, run_drill
from tests.support.setups.rented_postgres import RentedShop
from tiering.backup.postgres.backups import PostgresBackups
from tiering.model.recovery import Incident
from tiering.policy.recovery import parse_objectives
from tiering.recovery.run import DrillKit

pytestmark = pytest.mark.slow

POLICY = "datasets: {}\nbackup_strategy:\n  postgresql: {full: every 1h, retention: 7d, method: physical}\n"
TABLES = """
    CREATE COLLATION "Our Order" (provider = icu, locale = 'de');
    CREATE TABLE words (plain text PRIMARY KEY, german text COLLATE "Our Order", n int);
    CREATE INDEX by_german ON words (german);
    CREATE INDEX "By Expression" ON words ((plain COLLATE "Our Order"));
    CREATE INDEX by_predicate ON words (n) WHERE german < 'm';
    CREATE INDEX by_number ON words (n);
    INSERT INTO words VALUES ('ant', 'Äpfel', 1), ('Bee', 'Zug', 2)"""
# What an upgrade of ICU leaves behind. Nothing uses the Swedish collation.
AGE = """UPDATE pg_database SET datcollversion = '1.1' WHERE datname = 'shop';
         UPDATE pg_collation SET collversion = '1.2' WHERE collname IN ('Our Order', 'sv-x-icu')"""
ADVICE = [
    "REINDEX DATABASE shop;",
    "ALTER DATABASE shop REFRESH COLLATION VERSION;",
    'REINDEX INDEX public."By Expression";',
    "REINDEX INDEX public.by_german;",
    "REINDEX INDEX public.by_predicate;",
    'ALTER COLLATION public."Our Order" REFRESH VERSION;',
]


@pytest.fixture
def server():
    with DebianServer() as running:
        running.create()
        yield running


def statements_in(texts):
    return re.findall("`((?:REINDEX|ALTER) .*?)`", "\n".join(texts))


def doctors_advice(shop):
    remarks = shop.tiering("doctor", "--json").json["remarks"]
    return statements_in(remark["remedy"] for remark in remarks if remark["topic"] == "collations")


def test_doctor_a_drill_and_a_recovery_give_the_statements_that_end_the_mismatch(server, fresh_settings, tmp_path):
    server.sql("CREATE DATABASE shop TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'en-US'")
    settings = fresh_settings.model_copy(update={"hot_mongo_url": None, "warm_mongo_url": None})
    shop = RentedShop.configured(settings, tmp_path)
    shop.write_policy(POLICY)
    for name in ("hot_pg_url", "warm_pg_url"):
        shop.set(name, server.url("tiering").removesuffix("postgres") + "shop")
    shop.sql(TABLES)
    shop.ok("install")
    assert doctors_advice(shop) == []
    shop.sql(AGE)
    shop.back_up("--no-prove")

    assert doctors_advice(shop) == ADVICE

    backups = PostgresBackups(shop.catalogue())
    kit = DrillKit(backups.catalogue.vault, (backups,), parse_objectives(POLICIES.read_text(), "policies"), {})
    assert statements_in(run_drill(kit, 1, Incident.COMPLETE_OUTAGE, seed=0, is_quick=True).notes) == ADVICE

    server.stop(signal.SIGINT)
    recovered = shop.recover(server.directory / "recovered")
    assert "REINDEX" in recovered.json["notes"][-1]
    server.start(server.directory / "recovered")
    advice = statements_in(shop.ok("recover", "--finish", "--json").json["notes"])
    assert advice == ADVICE

    files = "SELECT relname, relfilenode FROM pg_class WHERE relname = 'words_pkey'"
    before = shop.sql(files)
    for statement in advice:
        shop.sql(statement)
    assert shop.sql(files) != before
    assert doctors_advice(shop) == []
    assert shop.sql(
        "SELECT collversion = pg_collation_actual_version(oid) FROM pg_collation WHERE collname = 'Our Order'"
    ) == [(True,)]
