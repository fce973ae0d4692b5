"""`tiering init` on real databases. Its estimates are compared with counts, and its drafts are installed."""

from datetime import timedelta

import pytest
import yaml
from psycopg2.extensions import make_dsn

from tests.onboarding.round_trip import OBJECTS, create_shop
from tests.support.difficult import TEXTS, covers
from tests.support.setups.installation import NOW, Installation
from tiering.context import open_current_stores, reuse_stores

DRAFT = "deployments/policies.yaml"


@pytest.fixture
def site(fresh_settings, tmp_path):
    return Installation.configured(fresh_settings, tmp_path)


def init(site, *words):
    """Return the reported sources by name, and the drafted datasets."""
    ran = site.tiering("init", "--min-mb", 0, "--out", DRAFT, "--force", "--json", "--at", NOW, *words)
    sources = {one["name"]: one for one in ran.json["sources"]}
    assert ran.code == (0 if ran.json["file"] else 3), ran
    if not ran.json["file"]:
        return sources, {}
    drafted = yaml.safe_load((site.directory / DRAFT).read_text())
    assert list(drafted) == ["history", "prices", "datasets"]
    return sources, drafted["datasets"]


def said(source, is_blocking=False):
    return " ".join(one["text"] for one in source["findings"] if one["is_blocking"] is is_blocking)


def test_init_names_what_will_change_and_changes_nothing(site):
    create_shop(site, 0.01)
    site.sql(
        """CREATE TABLE "PageViews" (id int PRIMARY KEY, "updatedAt" date NOT NULL, "seenAt" bigint);
           INSERT INTO "PageViews" VALUES (1, '2026-01-01', 1767225600000);
           CREATE TABLE refunds (event_id bigint REFERENCES events, created_at date);
           CREATE VIEW outer_view AS TABLE revenue"""
    )
    before = set(site.sql(OBJECTS))
    sources, datasets = init(site, "--zone", "Europe/Berlin")
    assert set(site.sql(OBJECTS)) == before
    assert datasets.pop("refunds")["append_only"]
    assert set(datasets) == {"orders", "order_items", "trades", "page_views", "t_naive", "t_date", "t_epoch", "t_local"}
    assert datasets["order_items"] == {"parent": "orders", "table": "public.order_items", "key": ["id"]}
    assert (datasets["page_views"]["time_column"], datasets["page_views"]["time_format"]) == ("seenAt", "epoch_millis")
    assert datasets["orders"]["time_zone"] == "Europe/Berlin"
    for name in ("public.revenue", "public.outer_view", "public.customers", "cascade: [customer_id]"):
        assert name in said(sources["public.orders"])
    assert "no index" in said(sources["public.trades"])
    assert "no time in about 1 of" in said(sources["public.trades"])
    [blocking] = [finding for finding in sources["public.events"]["findings"] if finding["is_blocking"]]
    assert "refunds_event_id_fkey" in blocking["remedy"]
    site.ok("policies", "lint")
    assert "public.orders + public.order_items" in site.ok("init", "orders").out


@pytest.mark.slow
def test_init_suggests_a_subject_column_that_can_be_compared(site):
    site.sql('CREATE TABLE visits (id int PRIMARY KEY, "user" jsonb, "customerId" uuid, created_at timestamptz)')
    site.sql("INSERT INTO visits VALUES (1, NULL, NULL, %s)", (NOW,))
    with site.mongo() as database:
        database.posts.insert_one({"_id": 1, "created_at": NOW, "author": {"id": "ann"}})
    sources, datasets = init(site)
    assert "customerId may identify a person" in said(sources["public.visits"])
    assert "author.id may identify a person" in said(sources["posts"])
    assert "subject" not in datasets["visits"]


@pytest.mark.slow
def test_a_key_to_a_child_is_not_reported_as_left_behind(site):
    site.sql(
        """CREATE TABLE flows (id int PRIMARY KEY);
           CREATE TABLE runs (id int PRIMARY KEY, created_at timestamptz, flow_id int REFERENCES flows);
           CREATE TABLE states (id int PRIMARY KEY, run_id int NOT NULL REFERENCES runs ON DELETE CASCADE);
           ALTER TABLE runs ADD state_id int REFERENCES states ON DELETE SET NULL"""
    )
    findings = said(init(site, "runs")[0]["public.runs"])
    assert "cascade: [flow_id]" in findings
    assert findings.count("cascade: [") == 1


@pytest.mark.slow
def test_a_sample_gives_the_size_by_age(site):
    site.sql(
        """CREATE TABLE logs (id int PRIMARY KEY, line text, at timestamptz) WITH (fillfactor = 10);
           INSERT INTO logs SELECT n, repeat('x', 300), %s - n * interval '1 h' FROM generate_series(1, 20000) n""",
        (NOW,),
    )
    logs = init(site)[0]["public.logs"]
    [(old, due)] = site.sql("SELECT avg((at < '2025-12-15')::int), avg((at < '2025-06-01')::int) FROM logs")
    assert logs["rows"] != 20000
    assert logs["rows"] == pytest.approx(20000, rel=0.05)
    assert logs["older_bytes"]["6mo"] / logs["size_bytes"] == pytest.approx(float(old), abs=0.03)
    assert logs["freed_bytes"] / logs["size_bytes"] == pytest.approx(float(due), abs=0.03)


@reuse_stores()
@pytest.mark.slow
def test_drafted_collections_move(site):
    times = [NOW - timedelta(days=days) for days in (0, 1, 800)]
    with site.mongo() as database:
        database.pageViews.insert_many({"createdAt": at, "updatedAt": NOW, "n": n} for n, at in enumerate(times))
        database.pageViews.create_index("n", unique=True)
        database.command("create", "latest", viewOn="pageViews", pipeline=[])
        database.ticks.insert_many({"ts": int(at.timestamp() * 1000)} for at in times)
        database.lines.insert_many({"logged": f"{at:%Y-%m-%d %H:%M:%S}"} for at in times)
        database.create_collection("ring", capped=True, size=4096).insert_one({"at": NOW})
        database.create_collection("empty")
        sources, datasets = init(site)
        assert set(datasets) == {"ticks", "lines"}
        assert ("n_1" in said(sources["pageViews"], True), "latest" in said(sources["pageViews"])) == (True, True)
        _, datasets = init(site, "--acknowledge", "unique:n_1")
        assert set(datasets) == {"page_views", "ticks", "lines"}
        site.ok("install")
        with site.entered(), open_current_stores() as stores:
            assert str(stores.policies.restore_window) == "35d"
        site.ok("run", "to-cold", "--at", NOW)
        for name, entry in datasets.items():
            assert (database[entry["collection"]].count_documents({}), site.count(name)) == (2, 3)


@pytest.mark.slow
def test_a_role_without_rights_gets_a_report(site):
    role = site.sql("SELECT current_database()")[0][0]
    site.sql(
        f"""CREATE ROLE {role} LOGIN PASSWORD 'x'; CREATE SCHEMA closed; CREATE TABLE a (id int PRIMARY KEY, at date);
            CREATE TABLE closed.b (LIKE a INCLUDING ALL); GRANT SELECT ON a TO {role}"""
    )
    url = make_dsn(site.setting("hot_pg_url"), user=role, password="x")
    (site.directory / ".env").write_text(f'TIERING_HOT_PG_URL="{url}"\n')
    sources, datasets = init(site)
    assert "lacks INSERT, UPDATE, DELETE" in said(sources["public.a"], True)
    assert ("permission denied" in said(sources["closed.b"], True), datasets) == (True, {})


@pytest.mark.slow
@covers("tiering/cli/init.py:_write_policy")
def test_names_stay_text_in_the_draft(site):
    for text in TEXTS.values():
        name = text[:20].replace('"', '""')
        site.sql(f'CREATE TABLE "{name}" (id int PRIMARY KEY, at date); CREATE VIEW "v{name}" AS TABLE "{name}"')
    sources, datasets = init(site)
    assert len(sources) == len(TEXTS)
    assert {one["table"] for one in datasets.values()} == {name for name, one in sources.items() if one["is_ready"]}
    site.ok("install")


def test_bad_arguments_write_nothing(site):
    for words in (
        "nothing",
        "--older-than soon",
        "--zone Mars",
        "--time-column at",
        "--time-column nothing=at",
        f"--out {DRAFT}",
    ):
        assert site.tiering("init", *words.split()).code == 2, words
    empty = site.tiering("init")
    assert (empty.code, "--min-mb" in empty.err) == (3, True)
    (site.directory / ".env").write_text("")
    assert "TIERING_HOT_PG_URL" in site.tiering("init").err
    assert not (site.directory / "policies.yaml").exists()


@pytest.mark.slow
def test_init_drafts_the_longest_unit_that_can_be_exported_in_place(site):
    site.sql(
        """CREATE TABLE clicks (id int PRIMARY KEY, at timestamptz NOT NULL);
           INSERT INTO clicks
           SELECT n, timestamptz '2025-01-01Z' + n * interval '5 s' FROM generate_series(1, 500000) n;
           INSERT INTO clicks VALUES (0, '2026-06-15Z'); ANALYZE clicks"""
    )
    assert init(site)[1]["clicks"]["unit"] == "1mo"  # without an index on the time, it moves in batches anyway

    site.sql("CREATE INDEX ON clicks (at)")
    assert init(site)[1]["clicks"]["unit"] == "7d"
    site.ok("install")
    assert {estimate["route"] for estimate in site.ok("plan", "--at", NOW, "--json").json["estimates"]} == {"in place"}
