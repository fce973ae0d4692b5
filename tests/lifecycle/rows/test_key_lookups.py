"""A lookup by a unique value reads one file, however many time ranges there are."""

from contextlib import closing

import pytest

from tests.support.servers.site_lake_service import SiteLakeService
from tests.support.setups.shop import EVENTS

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("range_count", [12, 120])
def test_a_lookup_by_a_unique_value_reads_one_file(open_shop, fresh_settings, range_count):
    change = f"""ALTER TABLE events ADD ref uuid UNIQUE, ADD code varchar(40) UNIQUE, ADD name text UNIQUE;
                 DELETE FROM events WHERE id > 1200;
                 UPDATE events SET ref = md5(id::text)::uuid, code = md5(id::text), name = md5(id::text),
                     at = timestamptz '2015-01-01Z' + id % {range_count} * interval '1 month' WHERE id > 0"""
    replacements = ("  events: {", "  events: {cold_rows: read, "), ("retention: 10y", "retention: 20y")
    direct = "hot_to_warm: 3mo, compression: 3mo, ", ""
    with closing(SiteLakeService()) as service:
        shop = open_shop(EVENTS, change, *replacements, direct, settings=service.configure(fresh_settings))
        shop.move("events", "hot-to-warm", "warm-to-cold")
        service.start(shop)
        [(ref, code)] = shop.twin(f"SELECT ref::text, code FROM events WHERE id = {range_count + 5}")
        conditions = f"id = {range_count + 5}", f"ref = '{ref}'", f"code = '{code}'", f"name = '{code}'"
        for condition in (*conditions, f"code = '{code} '::char(50)", "code = 'none'"):
            file_count = service.counts["files"]
            rows = shop.twin(f"SELECT n FROM events WHERE {condition}")
            assert shop.sql(f"SELECT n FROM history.events WHERE {condition}") == rows
            assert service.counts["files"] == file_count + len(rows), condition

    [(kept,)] = shop.sql("SELECT location FROM tiering.unit WHERE begin_at = '2015-06-01Z'")
    for key in shop.lake_keys():
        if key.endswith(".parquet") and not kept.endswith(key):
            shop.destroy_object(key)
    assert shop.tiering("query", "SELECT sum(n) FROM events").code == 1
    for condition in conditions:
        assert shop.query(f"SELECT n FROM events WHERE {condition}") == [(range_count + 5,)]
    shop.ok("update", "events", "--set", "n = 0", "--where", f"ref = '{ref}'")
    assert shop.ok("delete", "events", "--where", f"ref = '{ref}'", "--json").json["row_count"] == 1
    [(run_count,)] = shop.sql("SELECT max(n) FROM (SELECT count(*) AS n FROM tiering.key_run GROUP BY guard) runs")
    assert run_count <= 4
