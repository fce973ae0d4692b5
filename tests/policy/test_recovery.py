"""`disaster_recovery.components`: what the parser accepts and refuses, and what lint says about tiers and backups."""

import re
from pathlib import Path

import pytest

from tiering.errors import PolicyError
from tiering.policy.lint import PolicyFile, lint
from tiering.policy.parser import parse_policies
from tiering.policy.recovery import parse_objectives
from tiering.policy.usage import used_stores

PROJECT = Path(__file__).parents[2]
DATA = """\
telemetry: {hot_to_warm: 7d, warm_to_cold: 6mo, retention: 5y}
datasets:
  readings: {class: telemetry, time_column: ts, key: [sensor, ts], unit: 1d}
"""
EVENTS = "  events: {class: telemetry, hot: mongodb, warm: mongodb, time_column: ts, key: [ts, _id], unit: 1d}\n"
COLLECTION = EVENTS.replace("hot: mongodb, warm: mongodb", "collection: events")
SELECT = "{store: postgresql, query: SELECT 1}"
POSTGRESQL = "postgresql: {full: daily 02:00 UTC, log: continuous, retention: 7d}"
LAKE = "lake: {full: every 6h, retention: 30d}"


def recovery(probe=SELECT, tier="api", name="api"):
    return f"""disaster_recovery:
  components: {{{name}: {probe}}}
  tiers: {{1: {{components: [{tier}], rto: 15min, rpo: 1min}}}}
"""


def strategy(*stores):
    return f"backup_strategy: {{{', '.join(stores)}}}\n"


def test_a_released_policy_has_the_objectives_and_probes_of_the_shipped_one():
    released, shipped = (PROJECT / name for name in ("tests/suites/upgrade/policies.yaml", "deployments/policies.yaml"))
    assert "query:" not in released.read_text()
    # A released policy need not have the dataset that this probe reads.
    without_index_bars = re.sub(r"- name: the newest index bar.*?(?=- name)", "", shipped.read_text(), flags=re.DOTALL)
    assert parse_objectives(released.read_text(), "old") == parse_objectives(without_index_bars, "new")


@pytest.mark.parametrize(
    ("text", "stores"),
    [
        (DATA + recovery(), {"postgresql"}),
        (DATA + recovery(tier="batch_jobs, archival_data"), {"postgresql", "lake"}),
        (DATA + EVENTS + recovery(tier="batch_jobs"), {"postgresql", "mongodb"}),
        (DATA + EVENTS + recovery("{store: lake, query: FROM readings}"), {"postgresql", "lake"}),
        (DATA + EVENTS + recovery("{store: lake, query: FROM events}"), {"postgresql", "lake", "mongodb"}),
        (DATA + COLLECTION + recovery(tier="batch_jobs"), {"postgresql", "mongodb"}),
        (DATA + COLLECTION + recovery("{store: lake, query: FROM events}"), {"postgresql", "lake", "mongodb"}),
        (DATA + recovery(SELECT, "trading_api", "trading_api"), {"postgresql"}),
        (DATA + recovery(f"[{SELECT}, {{store: redis, query: GET a}}]"), {"postgresql", "redis"}),
    ],
)
def test_a_tier_needs_only_the_stores_of_its_probes(text, stores):
    assert parse_objectives(text, "policy").of(1).stores == stores
    assert ("redis" in used_stores(text, "policy")) == ("redis" in stores)


@pytest.mark.parametrize(
    ("probe", "expected"),
    [
        ("SELECT 1", "api: the value must be a mapping"),
        ("[]", "at least one probe"),
        ("{query: SELECT 1}", "api.store: this required key is missing"),
        ("{store: postgres, query: SELECT 1}", "Did you mean 'postgresql'"),
        ("{store: postgresql}", "api.query: this required key is missing"),
        ("{store: postgresql, query: SELECT 1, min_rows: -1}", "not a number of rows"),
        ("{store: postgresql, query: SELECT 1, timeout: 5}", "not a duration"),
        ("{store: lake, query: SELECT 1, database: warm}", "applies only to"),
        ("[{name: a, store: redis}, {name: a, store: redis}]", "same name"),
        ("{store: redis, query: FLUSHALL}", "not a command that the test query of a recovery drill may use"),
        ("{store: redis, query: GET}", "command has no key"),
        ("{store: mongodb, query: db.a.find()}", "not JSON"),
        ("{store: mongodb, query: {find: a}}", "JSON in quotes"),
        ("""{store: mongodb, query: '{"drop": "a"}'}""", "find or aggregate"),
        ("""{store: mongodb, query: '{"find": "a", "limt": 1}'}""", "Did you mean 'limit'"),
        ("""{store: mongodb, query: '{"aggregate": "a", "pipeline": [{"$out": "b"}]}'}""", "may only read"),
    ],
)
def test_an_invalid_probe_is_refused(probe, expected):
    with pytest.raises(PolicyError, match=expected):
        parse_policies(DATA + recovery(probe), "policy")


def test_a_built_in_component_cannot_be_redefined():
    with pytest.raises(PolicyError, match="built in"):
        parse_policies(DATA + recovery(tier="redis", name="redis"), "policy")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (DATA + strategy(POSTGRESQL) + recovery(), []),
        (DATA + strategy(POSTGRESQL, LAKE), []),
        (DATA + recovery(), ["not_backed_up"]),
        (DATA + strategy(POSTGRESQL, LAKE) + recovery(), ["never_drilled"]),
        (DATA + strategy(POSTGRESQL, LAKE) + recovery(tier="api, archival_data"), ["rpo_too_short"]),
        (DATA + strategy(POSTGRESQL.replace("log: continuous, ", "")) + recovery(), ["rpo_too_short"]),
        (DATA + strategy(POSTGRESQL) + recovery(tier="postgresql_primary"), ["unused_component"]),
        (DATA.replace("1d}", "1d, wait_for_backup: true}") + strategy(POSTGRESQL), ["waits_for_no_backup"]),
        (DATA.replace("1d}", "1d, wait_for_backup: true}") + strategy(POSTGRESQL, LAKE), []),
    ],
)
def test_lint_warns_where_tiers_and_backups_disagree(text, expected):
    found = lint(PolicyFile("policy", text, parse_policies(text, "policy")))
    assert [(one.severity, one.code) for one in found] == [("warning", code) for code in expected]
