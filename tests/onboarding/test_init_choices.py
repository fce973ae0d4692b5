"""What `tiering init` concludes from the data: the time column, the key and the children."""

import json
import re

import pytest
import yaml

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation
from tiering.context import reuse_stores

DRAFT = "deployments/policies.yaml"


@pytest.fixture
def site(fresh_settings, tmp_path):
    """An installation with the view `source`: 100 rows of February 2024, and 100 of the current month."""
    site = Installation.configured(without_mongo(fresh_settings), tmp_path)
    site.sql(
        """CREATE VIEW source AS SELECT n, at, date_part('epoch', at) AS epoch, old,
                                        CASE WHEN n % 5 < 2 THEN old ELSE at END AS copied
           FROM generate_series(0, 199) n, CAST('2024-02-01Z' AS timestamptz) old,
                LATERAL (SELECT CASE WHEN n < 100 THEN old ELSE '2026-06-01Z' END + n * interval '1 h' AS at) t"""
    )
    return site


def create(site, **tables):
    for name, (columns, values) in tables.items():
        site.sql(f"CREATE TABLE {name} ({columns}); INSERT INTO {name} SELECT {values} FROM source")


def draft(site, *words):
    """Return the datasets that are ready, and the report."""
    ran = site.tiering("init", "--min-mb", 0, "--out", DRAFT, "--force", "--json", "--at", NOW, *words)
    assert ran.code in (0, 3), ran
    return yaml.safe_load((site.directory / DRAFT).read_text())["datasets"] if ran.json["file"] else {}, ran.out


def values_of(datasets, key):
    return {name: entry.get(key) for name, entry in datasets.items()}


@reuse_stores()
def move(site):
    site.ok("install")
    site.ok("run", "to-cold", "--at", NOW)


def test_the_time_is_chosen_by_the_data(site):
    create(
        site,
        versions=("id int PRIMARY KEY, created_at date NOT NULL, history_date date", "n, copied, at"),
        statistics=("id int PRIMARY KEY, created date, start_ts float8", "n, NULL, epoch"),
        samples=("clock int PRIMARY KEY, value int", "CASE n WHEN 7 THEN 1 ELSE epoch END, 1e9 + n"),
        states=("id int PRIMARY KEY, last_updated date, last_updated_ts float8 UNIQUE", "n, NULL, epoch"),
    )
    assert values_of(draft(site)[0], "time_column") == {
        "versions": "history_date",
        "statistics": "start_ts",
        "samples": "clock",
        "states": "last_updated_ts",
    }


def test_a_doubtful_time_waits_for_the_owner(site):
    create(
        site,
        rivals=("id text PRIMARY KEY, created_at date, event_date date", "n, copied, at"),
        sparse=("id int PRIMARY KEY, at date", "n, CASE WHEN n % 3 = 0 THEN at END"),
        unordered=("id int PRIMARY KEY, at date", "n, copied"),
        sessions=("id text PRIMARY KEY, last_seen date", "n, at"),
        numbers=("id int PRIMARY KEY, t bigint UNIQUE", "n, epoch"),
    )
    datasets, report = draft(site)
    assert (datasets, report.count("may be the wrong time")) == ({}, 5)
    options = "sparse unordered --time-column at --time-column public.rivals=event_date --time-column numbers=t"
    chosen = values_of(draft(site, *options.split())[0], "time_column")
    assert chosen == {"sparse": "at", "unordered": "at", "rivals": "event_date", "numbers": "t"}
    refusal = site.tiering("init", "rivals", "--time-column", "id")
    assert (refusal.code, "event_date" in refusal.err) == (2, True)


def test_a_natural_key_is_preferred(site):
    columns = "id int PRIMARY KEY, s text, at timestamptz NOT NULL, UNIQUE (id, at)"
    create(
        site,
        bars=(f"{columns}, UNIQUE (s, at)", "n, 'a', at"),
        gaps=(f"{columns}, UNIQUE (s, at)", "n, NULL, at"),
        partial=(columns, "n, 'a', at"),
    )
    site.sql("CREATE UNIQUE INDEX some_rows ON partial (s, at) WHERE id > 5")
    datasets, _ = draft(site)
    assert values_of(datasets, "key") == {"bars": ["s", "at"], "gaps": ["id"], "partial": ["id"]}


@pytest.mark.slow
def test_children_are_the_tables_whose_rows_are_as_old_as_their_parents(site):
    dated = "id int PRIMARY KEY, created_at date"
    cascade = "ON DELETE CASCADE"
    create(
        site,
        users=(dated, "n, old"),
        products=(dated, "n, old"),
        orders=(f"{dated}, user_id int NOT NULL REFERENCES users {cascade}", "n, at, n"),
        items=("o int NOT NULL REFERENCES orders, p int NOT NULL REFERENCES products", "n, n"),
        payments=(f"{dated}, o int REFERENCES orders {cascade}", "n, at, n"),
        receipts=(f"{dated}, p int NOT NULL REFERENCES payments", "n, at, n"),
    )
    parents = {"orders": None, "items": "orders", "payments": "orders", "receipts": "payments"}
    assert values_of(draft(site)[0], "parent") == parents
    assert draft(site, "users", "products")[0] == {}
    create(site, devices=("id int PRIMARY KEY, o int REFERENCES orders ON DELETE SET NULL", "n, n"))
    datasets, report = draft(site)
    assert values_of(datasets, "parent") == {"payments": None, "receipts": "payments"}
    assert "`--child public.devices`" in report
    datasets, _ = draft(site, "--child", "public.devices")
    assert datasets["devices"] == {"parent": "orders", "table": "public.devices", "key": ["id"]}


@pytest.mark.slow
def test_a_table_with_two_owners_moves_with_one(site):
    owner = ("id int PRIMARY KEY, at date", "n, at")
    create(site, a=owner, b=owner, links=("a int PRIMARY KEY REFERENCES a, b int NOT NULL REFERENCES b", "n, n"))
    datasets, report = draft(site)
    assert values_of(datasets, "parent") == {"a": None, "links": "a"}
    assert "already move with a" in report
    assert [source["name"] for source in json.loads(report)["sources"]] == ["public.a", "public.b"]


@pytest.mark.slow
def test_a_chain_through_all_rows_blocks_until_its_constraint_is_dropped(site):
    create(
        site,
        states=("id int PRIMARY KEY, at timestamptz, previous int REFERENCES states", "n, at, nullif(n, 0) - 1"),
        replies=("id int PRIMARY KEY, at timestamptz, thread int REFERENCES replies", "n, at, n - n % 5"),
    )
    datasets, report = draft(site)
    assert set(datasets) == {"replies"}
    site.sql(re.search("Run `(ALTER [^`]*)`, and draft again", report)[1].replace('\\"', '"'))
    assert set(draft(site)[0]) == {"replies", "states"}


@pytest.mark.slow
def test_current_rows_stay_in_their_tables(site):
    versions = ("id int PRIMARY KEY, created_at date NOT NULL, history_date date", "n, copied, at")
    create(
        site,
        versions=versions,
        twin=versions,
        events=("id int PRIMARY KEY, at date", "n, at"),
        devices=("id int PRIMARY KEY, last_event int REFERENCES events ON DELETE SET NULL", "n, n"),
    )
    draft(site, "versions", "events")
    move(site)
    assert set(site.sql("TABLE versions")) == set(site.sql("SELECT * FROM twin WHERE history_date > '2026-01-01'"))
    assert site.sql("SELECT count(*) FROM devices") == [(200,)]


@pytest.mark.slow
@pytest.mark.parametrize("keys", [", id serial PRIMARY KEY, UNIQUE (s, at)", ""], ids=["natural key", "no key"])
def test_a_repeated_import_gives_the_rows_of_the_twin(site, keys):
    bars = (f"s text NOT NULL, at timestamptz NOT NULL{keys}", "'a', at")
    create(site, bars=bars, twin=bars)
    draft(site, "bars")
    move(site)
    assert site.sql("SELECT count(*) FROM bars") == [(100,)]
    for table in ("bars", "twin"):
        site.sql(f"INSERT INTO {table} SELECT 'a', at FROM source ON CONFLICT DO NOTHING")
    assert [(site.count("bars"),)] == site.sql("SELECT count(*) FROM twin")
