"""Deployments and schedules follow from the policy file and the configured servers."""

import re

import pytest

from deployments.derive import derive, derive_shipped
from deployments.export import render
from tests.deployments.projects import PROJECT, PROTECTED, RELEASES, SHIPPED, TELEMETRY, by_name, crons, load, released
from tiering.context import lint_policies
from tiering.errors import PolicyError
from tiering.policy.parser import parse_policies

MOVES = {"hot-to-warm/telemetry", "warm-to-cold/telemetry", "expire/telemetry"}
MINIMAL = MOVES | {"sweep/all", "reconcile/all", "compact/all", "scrub/all", "rehydrate/range"}
BACKUPS = {"backup/postgresql-full", "backup/lake-full", "backup-retention/all", "log-gaps/all", "recover/on-demand"}
BACKUPS |= {"repair/on-demand"}
ALONE = ("hot_mongo_url", "redis_url")


def schedules(result, name):
    return by_name(result.document)[name]["schedules"]


def test_checked_in_file_is_what_the_shipped_policy_gives(derived):
    shipped = derive_shipped()
    text = (PROJECT / "prefect.yaml").read_text()
    assert render(shipped.document, shipped.checksums) == text, "run `make docs`"
    result = derived(SHIPPED)
    assert (result.document["deployments"], result.notes) == (load(text)["deployments"], [])
    assert all("tiering" in entry["tags"] for entry in result.document["deployments"])
    assert f'"prefect>={result.document["prefect-version"]},' in (PROJECT / "pyproject.toml").read_text()


@pytest.mark.parametrize("commit", RELEASES)
@pytest.mark.parametrize("is_shipped", [True, False], ids=["shipped policy", "released policy"])
def test_released_deployments_keep_names_parameters_slugs_and_times(derived, commit, is_shipped):
    now = by_name(derived(SHIPPED if is_shipped else released(commit, "deployments/policies.yaml")).document)
    # The second release checks the archives each minute without a flow run.
    text = released(commit, "prefect.yaml").replace('"* * * * *"', '"55 * * * *"')
    for name, before in by_name(load(text)).items():
        for key in ("entrypoint", "schedules", "work_pool"):
            assert now[name][key] == before[key], (name, key)
        pauses = name in ("recover/on-demand", "failover/on-demand", "failback/on-demand")
        assert now[name]["concurrency_limit"] == (None if pauses else before["concurrency_limit"]), name
        assert before["parameters"].items() <= now[name]["parameters"].items()
        assert set(before["tags"]) <= set(now[name]["tags"])


@pytest.mark.parametrize("without", [(), ALONE, ("s3_url",)], ids=["all servers", "PostgreSQL and S3", "no settings"])
def test_one_class_gets_only_its_own_deployments(derived, without):
    result = derived(TELEMETRY, without=without)
    assert (by_name(result.document).keys(), result.notes) == (MINIMAL, [])
    result = derived(PROTECTED, without=without)
    assert (by_name(result.document).keys(), result.notes) == (MINIMAL | BACKUPS | {"dr-drill/tier-1"}, [])
    assert not re.search("mongo|redis|market", str(result.document), re.IGNORECASE)
    assert crons(result.document)["backup/lake-full"] == ["0 0,6,12,18 * * *"]


def test_the_platform_is_followed_where_its_url_is_set(derived, monkeypatch):
    assert schedules(derived(SHIPPED), "adopt/follow") == []
    monkeypatch.setenv("TIERING_PLATFORM_URL", "mongodb://127.0.0.1/tradingagents")
    assert crons(derived(SHIPPED).document)["adopt/follow"] == ["*/5 * * * *"]


def test_document_does_not_depend_on_the_working_directory(derived, tmp_path, monkeypatch):
    derived(TELEMETRY)
    monkeypatch.chdir(PROJECT)
    found = by_name(derive(tmp_path, "theirs").document)
    assert (found.keys(), {one["work_pool"]["name"] for one in found.values()}) == (MINIMAL, {"theirs"})


@pytest.mark.parametrize(
    ("old", "new", "more", "fewer"),
    [
        (
            "warm_to_cold: 6mo",
            "compression: 8d",
            {"compress/telemetry"},
            {"warm-to-cold/telemetry", "compact/all", "scrub/all", "rehydrate/range"},
        ),
        ("unit: 1d", "unit: 1d, overrides: {compression: 8d}", {"compress/telemetry"}, set()),
        ("unit: 1d", "unit: 1d, storage: {GLACIER_IR: 1y}", {"archive/all"}, set()),
        ("unit: 1d", "unit: 1d, storage: {DEEP_ARCHIVE: 1y}", {"archive/all", "rehydrate-objects/all"}, set()),
        (
            "unit: 1d",
            "unit: 1d, hot: s3, warm: s3, prefix: a/",
            set(),
            MINIMAL - {"expire/telemetry", "sweep/all", "reconcile/all"},
        ),
        ("datasets:", "unused: 1d/2d/–/3d\ndatasets:", set(), set()),
        ("datasets:", "cache: redis\ndatasets:", {"placement/all"}, set()),
        ("datasets:", "auto_scaling: {postgresql_replicas: {}}\ndatasets:", {"autoscale/postgresql"}, set()),
        (
            "datasets:",
            "regions: {primary: a, backups: [b]}\ndatasets:",
            {"replication/all", "failover/on-demand", "failback/on-demand", "region-drill/monthly"},
            set(),
        ),
    ],
)
def test_each_key_of_the_policy_brings_its_deployments(derived, old, new, more, fewer):
    assert by_name(derived(TELEMETRY.replace(old, new)).document).keys() == (MINIMAL | more) - fewer


@pytest.mark.parametrize(("store", "key"), [("redis", "redis_cluster"), ("postgresql", "postgresql_replicas")])
def test_autoscaling_is_scheduled_by_the_policy_file(derived, store, key):
    before = crons(derived(SHIPPED).document)
    after = crons(derived(f"{SHIPPED}\nauto_scaling: {{{key}: {{}}}}").document)
    assert before[f"autoscale/{store}"] == []
    assert after == before | {f"autoscale/{store}": ["* * * * *"]}


def test_store_taken_out_of_the_strategy_has_no_backups_and_no_failing_drill(derived):
    policy = re.sub(r"\n  redis:\n(    .*\n)+", "\n", SHIPPED)
    before = crons(derived(SHIPPED).document)
    result = derived(policy, released("647879d", "prefect.yaml"))
    expected = {name: times for name, times in before.items() if not name.startswith("backup/redis")}
    assert crons(result.document) == expected | {"dr-drill/tier-1": []}
    assert result.notes == ["not scheduled, because backup_strategy has no redis: dr-drill/tier-1"]


def test_backup_times_are_those_of_the_strategy(derived):
    policy = PROTECTED.replace("daily 02:00 UTC", "[daily 01:15 UTC, daily 13:15 UTC, daily 20:00 UTC]")
    result = derived(policy.replace("  lake: {full: every 6h", "  application_data: {full: [on change, every 24h]"))
    assert [(one["cron"], one["slug"]) for one in schedules(result, "backup/postgresql-full")] == [
        ("15 1,13 * * *", "backup-postgresql-full-daily"),
        ("0 20 * * *", "backup-postgresql-full-daily-2"),
    ]
    assert by_name(result.document)["backup/application-data-on-change"]["parameters"]["if_changed"]


def test_nothing_is_deployed_for_a_server_or_key_that_is_missing(derived):
    result = derived(PROTECTED, without=["backup_key"])
    assert by_name(result.document).keys() == MINIMAL
    assert [note.partition(":")[0] for note in result.notes] == ["not deployed without TIERING_BACKUP_KEY"]
    result = derived(SHIPPED, without=ALONE)
    names = by_name(result.document).keys()
    assert not [
        name for name in names if re.search("mongo|redis|news|social|cache|preload|reads|adopt|placement", name)
    ]
    assert {"hot-to-warm/market-data", "backup/postgresql-full", "expire/analysis-results"} <= names
    assert "hot-to-warm/analysis-results" not in names, "only its files are left"


@pytest.mark.parametrize(
    ("age", "unit", "hours"),
    [("1h", "1h", "*"), ("4h", "1d", "*"), ("1d", "1d", "*/6"), ("7d", "4h", "*/4"), ("7d", "1mo", "1")],
)
def test_frequency_follows_from_age_and_unit(derived, age, unit, hours):
    policy = TELEMETRY.replace("7d", age).replace("unit: 1d", f"unit: {unit}")
    found = crons(derived(policy).document)
    assert found["hot-to-warm/telemetry"][0].split()[1:] == [hours, "*", "*", "*"]
    assert found["warm-to-cold/telemetry"][0].split()[1] == "17"


def test_classes_keep_the_daily_order_are_staggered_and_move_no_other(derived):
    def policy(names):
        classes = "".join(f"{name}: 7d/1y/8d/2y\n" for name in names)
        dataset = "  d{0}: {{class: {1}, time_column: ts, key: [ts], unit: 1d}}\n"
        return f"{classes}datasets:\n" + "".join(dataset.format(*item) for item in enumerate(names))

    names = ["telemetry", "Click_Stream", "orders", "logs", "invoices", "traces"]
    every = crons(derived(policy(names)).document)
    one = crons(derived(policy(["orders"])).document)
    assert one.items() <= every.items()
    assert len({times[0] for name, times in every.items() if name.startswith("expire/")}) >= len(names) - 1
    flows = ("hot-to-warm", "compress", "warm-to-cold", "expire")
    for name in (name.lower().replace("_", "-") for name in names):
        order = [*(every[f"{flow}/{name}"][0] for flow in flows), every["sweep/all"][0]]
        times = [(int(cron.split()[1]), int(cron.split()[0])) for cron in order]
        assert times == sorted(set(times))


def test_section_sets_schedules_and_keeps_their_slugs(derived):
    policy = released("647879d", "deployments/policies.yaml")
    section = """
schedules:
  hot-to-warm/news-data: [daily 03:05 Asia/Shanghai, "0 12 * * sat"]
  sweep/all: off
  adopt/follow: every 10min
  warm-cache/pre-market: {cron: "0 7 * * 1-5", timezone: America/New_York, parameters: {market: US}}
"""
    before = by_name(derived(policy).document)
    result = derived(policy + section)
    changed = {name: one["schedules"] for name, one in by_name(result.document).items() if one != before[name]}
    assert changed == {
        "hot-to-warm/news-data": [
            {"cron": "5 3 * * *", "timezone": "Asia/Shanghai", "slug": "hot-to-warm-news-data-six-hourly"},
            {"cron": "0 12 * * sat", "timezone": "UTC", "slug": "hot-to-warm-news-data-six-hourly-2"},
        ],
        "sweep/all": [],
        "adopt/follow": [{"cron": "*/10 * * * *", "timezone": "UTC", "slug": "adopt-follow"}],
        "warm-cache/pre-market": [
            {"cron": "0 7 * * 1-5", "timezone": "America/New_York"}
            | {"slug": "warm-cache-pre-market-us", "parameters": {"market": "US"}}
        ],
    }
    assert parse_policies(policy + section, "p").version == parse_policies(policy, "p").version


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("expire/telemtry: off", "Did you mean 'expire/telemetry'"),
        ("hot_to_warm/telemetry: every 1h", "Did you mean 'hot-to-warm/telemetry'"),
        ("sweep/all: {cron: '0 1 * * *', parameters: {dryrun: true}}", "Did you mean 'dry_run'"),
    ],
)
def test_unknown_name_is_refused_by_lint_and_before_deploying(derived, tmp_path, line, hint):
    with pytest.raises(PolicyError, match=hint):
        derived(f"{TELEMETRY}schedules:\n  {line}\n")
    (finding,) = lint_policies(tmp_path / "deployments" / "policies.yaml")
    assert (finding.severity, finding.code) == ("problem", "bad_schedule")
    assert hint in finding.remedy


def test_leftover_line_of_the_shipped_policy_is_only_a_warning(derived, tmp_path):
    assert "compress/market-data" not in by_name(derived(SHIPPED.replace("compression: 7d", "compression: –")).document)
    findings = lint_policies(tmp_path / "deployments" / "policies.yaml")
    assert [(one.severity, one.key) for one in findings] == [("warning", "schedules.compress/market-data")]
