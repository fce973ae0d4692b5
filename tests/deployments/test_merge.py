"""The three-way comparison of a definition, what was last applied, and the server."""

from __future__ import annotations

import pytest

from deployments.changes import released_checksums
from deployments.merge import last_applied, merge_deployment, record_definition
from tiering.policy.parameters import complete_parameters

NAMES = ("data_class", "dataset", "at", "dry_run")
PARAMETERS = {"data_class": "news_data", "dataset": None, "at": None, "dry_run": False}
OLD = "1 1 * * *"
NEW = "2 2 * * *"
EDITED = "3 3 * * *"


def defined(cron=OLD, slug="daily", **parameters):
    schedules = [{"cron": cron, "timezone": "UTC", "slug": slug}] if cron else []
    return {"parameters": PARAMETERS | parameters, "schedules": schedules}


def stored(cron=OLD, slug="daily", overrides=None, **parameters):
    times = {"cron": cron, "timezone": "UTC", "day_or": True}
    schedule = {"id": "the id", "slug": slug, "schedule": times, "parameters": overrides or {}, "active": True}
    return {"parameters": PARAMETERS | parameters, "schedules": [schedule] if cron else []}


def merged(entry, found, *, is_recorded=True):
    applied = record_definition(defined()) if is_recorded else {}
    return merge_deployment(entry, found, applied, {"daily": True}, NAMES)


@pytest.mark.parametrize(
    ("policy", "server", "applied", "conflicts"),
    [
        (OLD, OLD, [OLD], []),
        (NEW, OLD, [NEW], []),
        (NEW, NEW, [NEW], []),
        (OLD, EDITED, [], [False]),
        (NEW, EDITED, [], [True]),
        (OLD, None, [], [False]),
        (NEW, None, [], [True]),
        (None, OLD, [], []),
        (None, None, [], []),
    ],
)
def test_a_schedule_follows_the_policy_unless_it_was_edited_or_deleted(policy, server, applied, conflicts):
    result = merged(defined(policy), stored(server))
    assert [schedule["cron"] for schedule in result.schedules] == applied
    assert [edit.is_conflict for edit in result.edits] == conflicts
    assert result.updates == {}


def test_an_edited_schedule_that_the_policy_drops_is_paused():
    result = merged(defined(None), stored(EDITED))
    assert result.updates == {"the id": {"active": False}}
    assert [edit.is_conflict for edit in result.edits] == [True]


def test_a_new_slug_does_not_replace_a_deleted_schedule():
    result = merged(defined(slug="renamed"), stored(None))
    assert (result.schedules, [edit.is_conflict for edit in result.edits]) == ([], [True])


def test_the_nulls_of_the_schedule_dialog_are_no_edit_and_are_removed():
    nulls = {"data_class": None, "dataset": None, "at": None}
    assert merged(defined(), stored(overrides=nulls)).edits == []
    assert merged(defined(), stored(EDITED, overrides=nulls)).updates == {"the id": {"parameters": {}}}


@pytest.mark.parametrize(
    ("policy", "server", "wanted", "conflicts"),
    [("a", None, "a", []), ("a", "a", "a", []), (None, "b", "b", [False]), ("a", "b", "b", [True])],
)
def test_a_parameter_follows_the_policy_unless_it_was_edited(policy, server, wanted, conflicts):
    result = merged(defined(dataset=policy), stored(dataset=server))
    assert result.parameters == PARAMETERS | {"dataset": wanted}
    assert [edit.is_conflict for edit in result.edits] == conflicts


@pytest.mark.parametrize("parameters", [{}, {"data_class": None}, {"data_class": ""}, {"gone": 1, "dry_run": None}])
def test_an_emptied_or_unknown_parameter_is_no_edit(parameters):
    result = merged(defined(), stored() | {"parameters": parameters})
    assert (result.parameters, result.edits) == (PARAMETERS, [])


def test_without_a_record_of_the_last_deploy_every_difference_counts_as_an_edit():
    result = merged(defined(), stored(None, dry_run=True), is_recorded=False)
    assert (result.parameters["dry_run"], result.schedules) == (True, [])
    assert [edit.detail for edit in result.edits] == [
        "true in Prefect; the policy has false",
        "deleted in Prefect; the policy has 1 1 * * * UTC",
    ]
    assert merged(defined(), stored(EDITED), is_recorded=False).schedules == []


def test_what_an_unmarked_release_shipped_is_no_edit():
    released = released_checksums()["flows.backup.log_gaps/all"]
    slug = "log-gaps-all-minutely"
    for cron, is_shipped in (("* * * * *", True), (EDITED, False)):
        found = stored(cron, slug) | {"parameters": {"at": None}}
        result = merge_deployment(defined(NEW, slug), found, last_applied(found, None, released), {slug: True}, NAMES)
        assert bool(result.schedules) == is_shipped


@pytest.mark.parametrize(
    ("given", "wanted"),
    [
        ({}, {}),
        ({"data_class": None, "dataset": None, "at": None, "dry_run": None}, {}),
        ({"data_class": "", "dry_run": ""}, {}),
        ({"data_class": "user_data", "dry_run": False}, {"data_class": "user_data", "dry_run": False}),
    ],
)
def test_a_run_inherits_what_it_leaves_empty(given, wanted):
    deployment = {"data_class": None, "dry_run": True}
    completed = complete_parameters(given, [deployment, PARAMETERS], NAMES)
    assert completed == {"data_class": "news_data", "dry_run": True} | wanted


def test_a_run_of_all_classes_or_of_a_named_dataset_gets_no_class():
    assert complete_parameters({"data_class": None}, [{"data_class": None}], NAMES) == {}
    assert complete_parameters({"data_class": None, "dataset": "audit_log"}, [PARAMETERS], NAMES) == {
        "dataset": "audit_log",
        "dry_run": False,
    }
