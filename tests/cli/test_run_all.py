"""`tiering init` and `tiering run` without a kind, as a new user types them. The schema `plain` is the oracle."""

import json
from itertools import count

import pytest
from pymongo import MongoClient

from tests.cli.new_project import AT, Project
from tests.suites.hints.following import printed_commands
from tests.support.commands import run_in_process
from tests.support.setups.installation import Installation
from tiering.cli.lifecycle.due_work import run_moves
from tiering.context import open_current_stores
from tiering.lifecycle import run_due_work
from tiering.lifecycle.plan.backlog import SHORT_PASS_UNITS
from tiering.policy.instants import parse_instant

slow = pytest.mark.slow
LOGINS = "  logins: {class: history, table: public.logins, time_column: created_at, key: [id], unit: 1mo}"


@pytest.fixture
def project(fresh_settings, tmp_path):
    return Project(fresh_settings, tmp_path)


def work_of(document):
    return {(work["dataset"], work["kind"]): work["row_count"] for work in document["work"]}


def test_a_query_before_the_first_run_says_that_tiering_is_not_installed(project):
    project.write_policy()
    project.tiering("lake", "init", "lake")
    variables = project.variables | {"TIERING_LAKE": str(project.directory / "lake")}
    refused = project.tiering("query", "SELECT count(*) FROM orders", code=1, variables=variables)
    assert refused.stderr.startswith("Tiering is not installed")


@slow
def test_a_new_terminal_finds_an_exported_lake_and_a_lost_env_file_is_explained(project):
    project.write_policy()
    lake = project.directory / "archive"
    variables = project.variables | {"TIERING_LAKE": str(lake)}
    done = project.tiering("run", "--at", AT, "--yes", variables=variables)
    assert f"The lake is the directory {lake}." in done.stderr
    project.assert_same_rows(project.new_terminal)

    (project.directory / ".env").unlink()
    assert f"TIERING_LAKE={lake} " in project.tiering("run", code=2).stderr
    lake.rename(project.directory / "elsewhere")
    assert f"{lake}, which no longer exists" in project.tiering("run", code=2).stderr


@slow
def test_a_dataset_that_was_removed_from_the_policy_is_not_forgotten_silently(project):
    project.sql("CREATE TABLE logins (LIKE orders INCLUDING ALL); INSERT INTO logins TABLE orders")
    project.write_policy(more=LOGINS)
    project.run("--yes")
    project.write_policy()
    warning = "logins has moved rows, but is no longer in"
    assert warning in project.tiering("run", "--at", AT).stderr
    project.sql("CREATE VIEW recent AS TABLE logins")
    for table, engine in (("public.Logins", "auto"), ("recent", "auto"), ("logins", "postgres"), ("logins", "duckdb")):
        assert warning in project.tiering("query", f"SELECT count(*) FROM {table}", "--engine", engine, code=2).stderr
    assert project.tiering("query", "SELECT count(*) AS logins FROM orders").stderr == ""


@slow
def test_the_first_plan_says_that_it_has_stopped_counting(project):
    project.sql("""CREATE TABLE logins (LIKE orders INCLUDING ALL) WITH (autovacuum_enabled = off);
                   INSERT INTO logins SELECT n, 1, '2024-01-01Z' FROM generate_series(1, 30000) n""")
    project.sql("INSERT INTO logins SELECT 0, 1, created_at FROM orders WHERE id = 100")
    project.write_policy(more=LOGINS)
    assert "at least 20,000" in project.tiering("run", "--dry-run", "--at", "2024-06-15T00:00Z").stdout


def test_two_commands_move_a_table_with_its_child_and_a_new_terminal_reads_all_rows(project):
    project.tiering("init", "public.orders", "--older-than", "90d")
    relations = project.relations()

    planned = project.run("--dry-run")
    refused = project.tiering("run", "--at", AT, code=2)
    assert "--yes" in refused.stderr
    assert f"{project.directory / 'lake'}, which will hold their ONLY COPY" in refused.stderr
    assert (project.files(), project.relations()) == (["policies.yaml"], relations)

    done = project.run("--yes")
    assert work_of(planned) == {("orders", "to-cold"): 60, ("items", "to-cold"): None}
    assert work_of(done) == {("orders", "to-cold"): 60, ("items", "to-cold"): 120}
    assert project.hot_ids() == [100]
    project.assert_same_rows(project.new_terminal)
    assert (project.directory / ".env").stat().st_mode & 0o777 == 0o600

    again = project.run()
    assert (again["installed"], again["work"]) == ([], [])
    status = project.tiering("status")
    assert ("orders" in status.stdout, "down" in status.stdout, status.stderr) == (True, False, "")
    assert ".stack" not in project.files()

    late_row = "INSERT INTO {0}.orders VALUES (200, 2, '2024-01-20Z'); INSERT INTO {0}.items VALUES (400, 200, 'cup')"
    project.sql(f"{late_row.format('public')}; {late_row.format('plain')}")
    assert set(work_of(project.run())) == {("orders", "merge"), ("items", "merge")}
    assert project.hot_ids() == [100]
    project.assert_same_rows()


@slow
def test_the_next_steps_read_all_rows_and_bring_them_back(project):
    project.write_policy()
    printed = project.tiering("run", "--at", AT, "--yes").stderr
    query, shrink, untier, _ = printed_commands(printed)
    project.tiering(*shrink, "--yes")
    assert project.tiering(*query).stdout.split()[-1] == "61"
    project.tiering(*untier)
    for table in ("orders", "items"):
        assert project.sql(f"TABLE public.{table} ORDER BY id") == project.sql(f"TABLE plain.{table} ORDER BY id")


@slow
def test_the_first_run_asks_on_a_terminal_also_after_install(project, monkeypatch):
    project.write_policy()
    relations = project.relations()
    code, shown = project.run_on_terminal(b"\n", monkeypatch)
    assert "orders move to the lake 60 2024-05-01" in shown
    assert (code, project.files(), project.relations()) == (1, ["policies.yaml"], relations)

    (project.directory / ".env").write_text(f"TIERING_LAKE={project.directory / 'archive'}\n")
    project.tiering("install")
    code, shown = project.run_on_terminal(b"n\n", monkeypatch)
    assert "orders move to the lake 60 2024-03-01" in shown
    assert (code, len(project.hot_ids())) == (1, 61)

    assert project.run_on_terminal(b"y\n", monkeypatch)[0] == 0
    assert project.hot_ids() == [100]
    code, shown = project.run_on_terminal(b"n\n", monkeypatch)
    assert (code, "Go ahead" in shown) == (0, False)


@slow
def test_one_run_does_every_kind_of_work_in_order(project):
    ages = "{hot_to_warm: 1mo, compression: 2mo, warm_to_cold: 4mo, retention: 5mo}"
    project.write_policy(ages, "7d", "sweep: {undo_window: 0h, grace: 0h}\n")
    planned = work_of(project.run("--dry-run"))
    first = project.run("--yes")
    done = work_of(first)
    assert planned["orders", "expire"] == done["orders", "expire"] == 10
    assert planned["orders", "hot-to-warm"] == done["orders", "hot-to-warm"] == 60
    assert done["orders", "to-cold"] == planned["orders", "to-cold"] - 10 == 35
    assert done["orders", "compress"] == 15
    assert first["compacted"]
    project.sql("DELETE FROM plain.orders WHERE created_at < '2024-01-11Z'")
    project.assert_same_rows()

    late_rows = "INSERT INTO {}.orders VALUES (200, 2, '2024-01-20Z'), (201, 3, '2024-02-25Z')"
    project.sql(f"{late_rows.format('public')}; {late_rows.format('plain')}")
    second = project.run(at="2024-06-15T01:00Z")
    assert ("orders", "merge") in work_of(second)
    assert project.hot_ids() == [100]
    assert [copy for copy in first["swept"] + second["swept"] if copy["store"] == "warm"]
    project.assert_same_rows()
    assert json.loads(project.tiering("plan", "--at", "2024-06-15T01:00Z", "--json").stdout)["estimates"] == []


@slow
def test_daily_runs_compact_once_a_week(project):
    project.write_policy(unit="7d")
    assert project.run("--yes", at="2024-02-20T00:00Z")["compacted"]
    next_week = project.run(at="2024-02-27T00:00Z")
    assert (bool(next_week["work"]), next_week["compacted"]) == (True, [])
    project.sql("UPDATE tiering.joined SET made_at = made_at - interval '7 days'")
    assert project.run(at="2024-02-27T00:00Z")["compacted"]
    project.assert_same_rows()


@slow
def test_a_run_that_is_out_of_time_leaves_whole_families_and_the_next_one_continues(project):
    project.write_policy(unit="1d")
    project.run("--yes", at="2024-01-01T00:00Z")
    checks = count()

    def is_time_up():
        return next(checks) >= 1  # the first pass may begin

    now = parse_instant(AT)
    with Installation(project.directory).entered(), open_current_stores() as stores:
        result = run_due_work(
            stores,
            stores.policies.datasets,
            lambda: now,
            "test",
            lambda _, datasets, kinds: run_moves(stores, datasets, kinds, now, 2, is_time_up),
            is_time_up,
        )
    assert (result.out_of_time, result.problems, result.compacted) == (True, [], [])
    assert project.hot_ids() == [*range(SHORT_PASS_UNITS, 60), 100]
    assert project.sql("SELECT dataset, tier, count(*) FROM tiering.unit GROUP BY 1, 2 ORDER BY 1") == [
        ("items", "cold", SHORT_PASS_UNITS),
        ("orders", "cold", SHORT_PASS_UNITS),
    ]
    assert project.sql("SELECT count(*) FROM tiering.move WHERE state NOT IN ('COMMITTED', 'RECLAIMED')") == [(0,)]
    project.assert_same_rows()

    rest = project.run("--max-time", "30d")
    assert (rest["out_of_time"], work_of(rest)["orders", "to-cold"]) == (False, 60 - SHORT_PASS_UNITS)
    project.assert_same_rows()


@pytest.mark.parametrize("value", ["2", "0h", "2m", "-1h", "soon"])
def test_a_time_limit_needs_a_clear_unit(value, tmp_path):
    done = run_in_process({}, tmp_path, "run", "--max-time", value)
    assert (done.returncode, "such as 45s, 30min or 2h" in done.stderr) == (2, True)


@slow
def test_a_table_that_cannot_move_fails_the_run_but_stops_no_other(project):
    project.sql("CREATE TABLE clicks AS SELECT id, created_at FROM orders; ALTER TABLE clicks ADD PRIMARY KEY (id)")
    clicks = "  clicks: {class: history, table: public.clicks, time_column: created_at, key: [id], unit: 1mo}\n"
    project.write_policy()
    policy = project.directory / "policies.yaml"
    policy.write_text(policy.read_text().replace("datasets:\n", f"datasets:\n{clicks}"))
    project.sql(
        "CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN OLD; END';"
        "CREATE TRIGGER audit BEFORE DELETE ON orders FOR EACH ROW EXECUTE FUNCTION audit()"
    )
    done = project.run("--yes", code=1)
    assert work_of(done) == {("clicks", "to-cold"): 60}
    assert len(done["failed"]) == 1
    assert "audit" in done["failed"][0]
    assert project.run("clicks")["failed"] == []


@slow
def test_the_plan_of_a_new_collection_counts_its_documents(project, fresh_settings):
    url = fresh_settings.hot_mongo_url.get_secret_value()
    project.variables["TIERING_HOT_MONGO_URL"] = url
    rows = project.sql("SELECT id, created_at FROM orders")
    with MongoClient(url) as client:
        client.get_database().clicks.insert_many([{"_id": number, "at": at} for number, at in rows])
        client.get_database().clicks.create_index("at")
    project.tiering("init", "clicks", "--older-than", "90d")
    assert work_of(project.run("--dry-run")) == work_of(project.run("--yes")) == {("clicks", "to-cold"): 60}
    answer = project.tiering("query", "SELECT count(*) FROM clicks", "--json", variables=project.new_terminal)
    assert json.loads(answer.stdout)["rows"] == [[61]]


def test_no_new_lake_is_offered_for_a_database_that_has_one(project, tmp_path_factory):
    project.write_policy()
    project.run("--yes", at="2024-01-01T00:00Z")
    project.directory = tmp_path_factory.mktemp("elsewhere")
    project.write_policy()
    assert "already installed" in project.tiering("run", "--yes", code=2).stderr
    assert project.files() == ["policies.yaml"]


def test_a_directory_that_is_in_use_is_not_offered(project):
    project.write_policy()
    (project.directory / "lake").mkdir()
    (project.directory / "lake" / "notes.txt").touch()
    assert "already in use" in project.tiering("run", "--yes", code=2).stderr
    assert project.files() == ["lake", "policies.yaml"]


@pytest.fixture
def stack_project(project, fresh_settings):
    """A project with the `.env` that `tiering stack up` writes, which suits the built-in policy too."""
    Installation.configured(fresh_settings, project.directory)
    (project.directory / "deployments" / "policies.yaml").unlink()
    project.variables = project.new_terminal
    return project


def test_a_run_without_a_policy_creates_no_trading_table(project):
    relations = project.relations()
    (project.directory / ".env").write_text(f"TIERING_LAKE={project.directory / 'archive'}\n")
    for words in (["run", "--yes"], ["install"], ["run", "to-cold"]):
        assert "tiering init" in project.tiering(*words, code=2).stderr
    assert project.relations() == relations


def test_a_run_does_not_install_the_built_in_policy(stack_project):
    relations = stack_project.relations()
    assert "tiering init" in stack_project.tiering("run", "--yes", code=2).stderr
    assert stack_project.relations() == relations


@slow
def test_install_finds_policies_yaml_also_in_a_terminal_that_has_forgotten_the_variable(stack_project):
    project = stack_project
    project.sql("DROP TABLE items; ALTER TABLE orders RENAME TO audit_log")
    policy = "own: {warm_to_cold: 1mo, retention: never}\ndatasets:\n  audit_log: "
    entry = "{class: own, table: public.audit_log, time_column: created_at, key: [id], unit: 1mo}"
    (project.directory / "policies.yaml").write_text(policy + entry)
    project.tiering("install", variables=project.variables | {"TIERING_POLICIES": "policies.yaml"})
    relations = project.relations()
    assert [item["dataset"] for item in json.loads(project.tiering("install", "--json").stdout)["installed"]] == [
        "audit_log"
    ]
    assert project.relations() == relations


@slow
def test_init_does_not_replace_the_policy_of_an_installed_trading_stack_which_runs_without_asking(stack_project):
    project = stack_project
    project.tiering("install")
    settings = (project.directory / ".env").read_text()
    assert "would replace the built-in policy" in project.tiering("init", "orders", code=2).stderr
    assert "market_bars" in project.tiering("policies", "lint").stdout
    assert project.run()["installed"] == []
    assert (len(project.hot_ids()), (project.directory / ".env").read_text()) == (61, settings)


def test_a_backup_key_is_generated_only_for_an_empty_location(project):
    env = project.directory / ".env"
    lines = f"TIERING_LAKE={project.directory / 'lake'}\nTIERING_BACKUP_DIR={project.directory / 'backups'}\n"
    env.write_text(lines)
    assert "Copy it to another machine" in project.tiering("backups", "init").stderr
    with_key = env.read_text()
    project.tiering("backups", "init")
    assert (env.read_text(), with_key.count("TIERING_BACKUP_KEY=")) == (with_key, 1)

    (project.directory / "backups" / "chunk").write_bytes(b"encrypted with the lost key")
    env.write_text(lines)
    assert "already in use" in project.tiering("backups", "init", code=2).stderr
    assert env.read_text() == lines
