"""The defaults, the retired keys, and the keys that a dataset inherits from its class or from the top level."""

from random import Random

import pytest
import yaml

from tests.support.seeds import choose_seed
from tiering.errors import PolicyError
from tiering.model.choices import AgeFrom
from tiering.policy.lint import PolicyFile, lint
from tiering.policy.parser import parse_policies

SHOP = {"warm_to_cold": "1y", "retention": "10y"}
ORDERS = {"class": "shop", "table": "public.orders", "time_column": "at", "key": ["id"], "unit": "1mo"}
ITEMS = {"parent": "orders", "table": "public.items", "key": ["id"]}
EVENTS = {"class": "shop", "collection": "events", "time_column": "at", "key": ["_id"], "unit": "1mo"}
CLOSED = "status = 'closed'"


def parse(head="", shop=(), orders=(), **others):
    datasets = {"orders": ORDERS | dict(orders), "items": ITEMS} | others
    return parse_policies(f"{head}\n" + yaml.safe_dump({"shop": SHOP | dict(shop), "datasets": datasets}), "p.yaml")


def test_the_defaults_are_the_safe_values():
    policies = parse(events=EVENTS)
    assert str(policies.restore_window) == "35d"
    assert [dataset.cold_rows for dataset in policies.datasets if dataset.table] == ["error", "error"]
    assert all(dataset.ages_by_calendar for dataset in policies.datasets)


@pytest.mark.parametrize("value", ["0.9", "'0.9'", '"0.9"'])
def test_the_retired_key_defaults_still_chooses_calendar_ages(value):
    assert parse(f"defaults: {value}") == parse("age_from: calendar")


@pytest.mark.parametrize(
    "head",
    [
        "defaults: 0.9",
        "defaults: 0.9\nage_from: newest_row",
        "query_engine: duckdb",
        "strict_exit_codes: false\nautomatic_setup: false\nseparate_holds: false\nstrict_inputs: true",
    ],
)
def test_following_the_advice_of_lint_on_retired_keys_keeps_the_meaning(head):
    def list_findings(head):
        findings = lint(PolicyFile("p.yaml", f"{head}\nshop: {SHOP}", parse(head)))
        return [finding for finding in findings if finding.code == "retired_key"]

    lines = {line.partition(":")[0]: line for line in head.splitlines()}
    findings = list_findings(head)
    assert {finding.key for finding in findings} == lines.keys() - {"age_from"}
    for finding in findings:
        assert finding.severity == "warning"
        lines[finding.key] = "" if finding.remedy.startswith("Remove the line") else finding.remedy.split("`")[1]
    edited = "\n".join(lines.values())
    assert (parse(edited), list_findings(edited)) == (parse(head), [])


@pytest.mark.parametrize(("schedule", "severity"), [("off", "warning"), ("daily 21:30 UTC", "problem")])
def test_a_retired_deployment_may_be_switched_off_but_not_scheduled(schedule, severity):
    head = f"schedules: {{update/on-demand: {schedule}}}"
    findings = lint(PolicyFile("p.yaml", f"{head}\nshop: {SHOP}", parse(head)))
    assert [finding.severity for finding in findings if finding.key == "schedules.update/on-demand"] == [severity]


@pytest.mark.parametrize("value", ["0.10", "0.8", "1", "0.9.0", "latest", "", "true", "[0.9]", "{a: 1}"])
def test_another_value_of_defaults_is_an_unknown_key(value):
    with pytest.raises(PolicyError, match=r"defaults.*unknown key"):
        parse(f"defaults: {value}")


@pytest.mark.parametrize("name", ["defaults", "age_from"])
@pytest.mark.parametrize("ages", ["7d/2y/–/10y", "{hot_to_warm: 7d, warm_to_cold: 2y, retention: 10y}"])
def test_a_class_with_the_name_of_a_new_key_keeps_its_meaning(name, ages):
    orders, _ = parse(f"{name}: {ages}", orders={"class": name}).datasets
    assert (orders.policy.name, str(orders.policy.warm_to_cold), orders.age_from) == (name, "2y", None)


def test_the_nearest_age_from_wins_and_changes_the_version():
    seed = choose_seed()
    random = Random(seed)
    plain_version = parse().version
    for _ in range(60):
        release = random.choice([None, "calendar"])
        top, of_class, own = (random.choice([None, *map(str, AgeFrom)]) for _ in range(3))
        head = ("defaults: 0.9\n" if release else "") + (f"age_from: {top}" if top else "")
        policies = parse(head, {"age_from": of_class} if of_class else {}, {"age_from": own} if own else {})
        expected = own or of_class or top or release
        assert [dataset.age_from for dataset in policies.datasets] == [expected, expected], seed
        assert (policies.version == plain_version) == (expected is None), seed


@pytest.mark.parametrize(
    ("place", "arguments"),
    [
        ("age_from", {"head": "age_from: today"}),
        ("shop.age_from", {"shop": {"age_from": "today"}}),
        ("datasets.orders.age_from", {"orders": {"age_from": "today"}}),
        ("datasets.items.age_from", {"items": ITEMS | {"age_from": "calendar"}}),
    ],
)
def test_a_wrong_age_from_is_refused_where_it_stands(place, arguments):
    with pytest.raises(PolicyError) as refused:
        parse(**arguments)
    assert refused.value.subject == f"p.yaml: {place}"


def test_a_misspelt_key_is_corrected():
    with pytest.raises(PolicyError, match="Did you mean 'age_from'"):
        parse("ages_from: calendar")


def test_move_when_of_a_class_equals_the_same_condition_on_each_parent():
    assert parse(shop={"move_when": CLOSED}) == parse(orders={"move_when": CLOSED})


@pytest.mark.parametrize(("own", "expected"), [("paid", "paid"), (True, "")])
def test_a_dataset_overrides_the_move_when_of_its_class(own, expected):
    orders, items = parse(shop={"move_when": CLOSED}, orders={"move_when": own}).datasets
    assert (orders.move_when, items.move_when) == (expected, "")


def test_a_dataset_that_cannot_use_the_move_when_of_its_class_must_say_so():
    with pytest.raises(PolicyError, match=r"shop\.move_when.*events cannot use.*`move_when: true`"):
        parse(shop={"move_when": CLOSED}, events=EVENTS)
    for way_out in ({"move_when": True}, {"state": "declared"}):
        assert parse(shop={"move_when": CLOSED}, events=EVENTS | way_out).dataset("events").move_when == ""


def test_a_table_whose_time_is_in_an_id_gets_a_view_that_fails_instead_of_omitting_rows():
    orders = {"time_column": "id", "time_format": "uuid7"}
    assert parse(orders=orders) == parse(orders=orders | {"cold_rows": "error"})
