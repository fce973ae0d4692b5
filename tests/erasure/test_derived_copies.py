"""An erasure names the copies that a store keeps by itself, and is not complete while one has the ID."""

import re

import pytest

from tests.suites.twin.subjects import SubjectTable
from tests.support.setups.rented_postgres import RentedShop, rented_server
from tests.support.setups.visits import ANN, NEW_DAY, OLD_DAY, Visits
from tiering.erasure import plan

pytestmark = pytest.mark.slow
VIEWS = """
CREATE VIEW people AS SELECT person FROM orders;
CREATE MATERIALIZED VIEW "By person" AS SELECT person, count(*) FROM people GROUP BY 1;
CREATE MATERIALIZED VIEW labels AS SELECT 'user ' || person AS label FROM "By person";
CREATE MATERIALIZED VIEW total AS SELECT count(*) FROM live.orders;
CREATE MATERIALIZED VIEW unfilled AS TABLE orders WITH NO DATA;
CREATE MATERIALIZED VIEW unrelated AS TABLE twin.orders;
ANALYZE "By person"
"""
AGGREGATE = """CREATE MATERIALIZED VIEW "Shop".{} WITH (timescaledb.continuous) AS
               SELECT person, time_bucket('{}', at) AS at, sum(clicks) AS clicks FROM "Shop".{} GROUP BY 1, 2"""


def hits_of(ran):
    return {hit["place"]: hit["text"] for hit in ran.json["proof"]["hits"]}


def test_materialized_views_are_named_and_searched(fresh_settings, tmp_path):
    site = SubjectTable.create(fresh_settings, tmp_path, "bigint", subject="person")
    site.fill([ANN, "7000002"])
    site.sql(VIEWS)
    preview = site.ok("erase", "--user", ANN, "--dry-run")
    ran = site.erase(ANN)
    assert ran.code == 3
    assert hits_of(ran).keys() == {'public."By person"', "public.labels"}
    assert "public.total" in preview.err

    site.sql('REFRESH MATERIALIZED VIEW "By person"; REFRESH MATERIALIZED VIEW labels')
    ran = site.erase(ANN)
    assert ran.code == 0, ran
    assert re.findall(r"materialized view public\.(.*) has", ran.json["text"]) == ['"By person"', "labels", "total"]


def test_a_view_that_our_role_cannot_read_is_no_proof_of_absence(fresh_settings, tmp_path):
    with rented_server() as server:
        shop = RentedShop.create(server, fresh_settings, tmp_path)
        shop.ok("install")
        server.admin("CREATE SCHEMA bi; CREATE MATERIALIZED VIEW bi.ids AS SELECT id FROM orders", shop.databases[0])
        erase = ("erase", "--user", "user-3", "--reason", "a request", "--json")
        assert hits_of(shop.tiering(*erase)).keys() == {"bi.ids"}
        server.admin("GRANT USAGE ON SCHEMA bi TO owner; GRANT SELECT ON bi.ids TO owner", shop.databases[0])
        shop.ok(*erase)


@pytest.mark.parametrize("id_type", ["text", "bigint"])
def test_timescale_aggregates_are_named_and_the_remedy_keeps_their_history(
    native_timescale, fresh_settings, tmp_path, id_type
):
    days = ("2026-01-03", OLD_DAY, NEW_DAY)
    site = Visits.create(fresh_settings, tmp_path, people=10, days=days, id_type=id_type)
    site.sql(AGGREGATE.format("hourly", "1 hour", "visits"))
    site.sql(AGGREGATE.format("daily", "1 day", "hourly"))
    site.own("ALTER MATERIALIZED VIEW hourly SET (timescaledb.compress, timescaledb.compress_segmentby = 'person')")
    site.compress("hourly")
    site.sql("ANALYZE")
    # As after a move, only the aggregates have the day between the person's first and last rows.
    site.own(f"SET timescaledb.skip_cagg_invalidation = on; DELETE FROM visits WHERE at::date = '{OLD_DAY}'")
    other_people = site.own(f"SELECT * FROM daily WHERE person <> '{ANN}' ORDER BY 1, 2")
    ran = site.erase()
    assert ran.code == 3
    assert hits_of(ran).keys() == {'"Shop".hourly', '"Shop".daily'}

    for text in hits_of(ran).values():
        site.sql(f"DELETE {re.search('FROM [^;]+', text)[0]} WHERE person = '{ANN}'")
    ran = site.erase()
    assert ran.code == 0, ran
    for name in ("hourly", "daily"):
        site.sql("CALL refresh_continuous_aggregate(%s, NULL, NULL)", (f'"Shop".{name}',))
    assert site.own("TABLE daily ORDER BY 1, 2") == other_people
    statistics = f"SELECT tablename FROM pg_stats s WHERE schemaname <> 'twin' AND s::text ~ '[{{,]{ANN}[,}}]'"
    assert site.sql(statistics) == []


def test_timescale_gets_no_reason_to_refresh_a_moved_range(native_timescale, fresh_settings, tmp_path):
    site = Visits.create(fresh_settings, tmp_path, people=2, days=(OLD_DAY, NEW_DAY))
    site.move("visits", "hot-to-warm")
    site.own(f"INSERT INTO visits VALUES ('{ANN}', '{OLD_DAY}Z', 1), ('late', '{OLD_DAY}Z', 1)")
    site.sql(AGGREGATE.format("daily", "1 day", "visits"))
    invalidations = "TABLE _timescaledb_catalog.continuous_aggs_hypertable_invalidation_log"
    site.ok("delete", "visits", "--where", "person = 'late'", "--reason", "a test", "--yes")
    site.erase()
    assert site.own(f"SELECT FROM visits WHERE at < '{NEW_DAY}Z'") == []
    assert site.sql(invalidations) == []
    site.erase("7000001")
    assert len(site.sql(invalidations)) == 1


def test_the_soft_delete_of_google_cloud_storage_is_named():
    [limit] = plan.soft_delete_limits("https://storage.googleapis.com", "our-lake")
    assert "our-lake" in limit
    assert plan.soft_delete_limits("https://s3.eu-west-1.amazonaws.com", "our-lake") == []
