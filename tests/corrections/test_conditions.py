"""The condition of a delete on a table selects what it selects in PostgreSQL."""

import pytest

from tests.corrections.notes import DOCUMENTS, HOT, TABLE, time_of
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.reporting import DASHBOARD, ReportingInstallation
from tiering.context import reuse_stores

CONDITIONS = (
    "id <= 50 AND path !~ '^/api/'",
    r"id BETWEEN 101 AND 150 AND path NOT LIKE '%user\_list%'",
    "path NOT SIMILAR TO '/api/%' AND ratio > 0.1",
    "user_id / 100 = 1 AND city < 'c'",
    "array_length(tags, 1) IS NULL AND kind > 'click'",
    "amount > 499",
    "events.user_id IN (SELECT id FROM users WHERE plan = 'pro') AND props @> '{\"n\": 1}'",
    "id > 3000 AND id NOT IN (SELECT min(id) FROM events GROUP BY user_id)",
)


@pytest.mark.slow
def test_a_regular_expression_matches_a_part_of_the_text(site):
    site.write(TABLE, [HOT])
    site.delete(TABLE, "person !~ '^an'")
    site.forget(TABLE, lambda person, age, note: person == "bert")
    site.check(TABLE)


@pytest.mark.slow
def test_conditions_select_the_rows_that_they_select_in_the_twin(fresh_settings, tmp_path):
    with reuse_stores(), ReportingInstallation.open(without_mongo(fresh_settings), tmp_path, DASHBOARD) as site:
        site.both("UPDATE events SET amount = 'NaN' WHERE id = 4000")
        for where in CONDITIONS:
            ids = [str(id_) for (id_,) in site.twin(f"SELECT id FROM events WHERE {where} ORDER BY id")]
            ran = site.ok("delete", "events", "--where", where, "--dry-run", "--json")
            assert (ran.json["row_count"], [row["id"] for row in ran.json["examples"]]) == (len(ids), ids[:5]), where
        assert site.tiering("delete", "events", "--where", "id NOT IN (SELECT id FROM public.events)").code == 2

        where = " OR ".join(CONDITIONS[:2])
        site.ok("delete", "events", "--where", where)
        site.twin(f"DELETE FROM events WHERE {where}")
        select = "SELECT id FROM events ORDER BY id"
        assert list(map(tuple, site.ok("query", select, "--json").json["rows"])) == site.twin(select)


@pytest.mark.slow
def test_a_subquery_sees_all_rows_although_the_condition_gets_them_in_chunks(site):
    site.sql(
        f"INSERT INTO hot.{TABLE} SELECT n, %s, repeat('x', 9000) FROM generate_series(1, 5000) n", (time_of(HOT),)
    )
    where = f"note LIKE 'x%' AND person::int % (SELECT count(*) / 10 FROM {TABLE}) = 0"
    assert site.delete(TABLE, where)["row_count"] == 10


@pytest.mark.parametrize("dataset", [DOCUMENTS])
def test_a_field_of_another_type_is_not_taken_for_null(site):
    with site.mongo() as database:
        database[DOCUMENTS].insert_one({"ts": time_of(HOT), "note": ["not", "text"]})
    ran = site.tiering("delete", DOCUMENTS, "--where", "note IS NULL", "--json")
    assert ran.json["error"]["type"] == "BadQuery"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("time_type", "keys", "value"),
    [
        ("float8", "time_format: epoch_seconds", "1704067199.75 + n * 43200"),
        ("bigint", "time_format: epoch_millis", "1704067200000 + n * 43200000::bigint"),
        ("date", "time_zone: Asia/Shanghai", "date '2024-01-01' + n / 2"),
    ],
)
def test_a_range_on_any_type_of_time(site, time_type, keys, value):
    dataset = f"  ticks: {{class: user_data, table: public.Ticks, time_column: At, key: [n], unit: 1d, {keys}}}\n"
    site.policy_file.write_text(site.policy_file.read_text() + dataset)
    site.sql(f"""CREATE TABLE "Ticks" (n int PRIMARY KEY, "At" {time_type} NOT NULL); CREATE INDEX ON "Ticks" ("At");
                 INSERT INTO "Ticks" SELECT n, {value} FROM unnest(ARRAY[1, 2, 3, 4, 158]) n""")
    ((begin,), (end,)) = site.sql('SELECT "At"::text FROM "Ticks" WHERE n IN (2, 4) ORDER BY n')
    site.ok("install")
    site.run("ticks", "hot-to-warm")
    assert site.delete("ticks", f""" "At" >= '{begin}' AND "At" < '{end}' """)["row_count"] == 2
    assert site.ok("query", 'SELECT sum(n) FROM "Ticks"', "--engine", "postgres", "--json").json["rows"] == [[163]]
