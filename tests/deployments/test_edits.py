"""A user's edits in prefect.yaml are laid over what the policy gives, and what was not edited follows the policy."""

import json
import random

import pytest

from tests.deployments.projects import PROJECT, PROTECTED, RELEASES, SHIPPED, TELEMETRY, by_name, crons, load, released
from tests.support.difficult import TEXTS, covers
from tests.support.seeds import choose_seed
from tiering.cli.commands import run
from tiering.errors import SettingsError

CHECKED_IN = (PROJECT / "prefect.yaml").read_text()
each_original = pytest.mark.parametrize("commit", [*RELEASES, "checked in"])


def original(commit):
    return released(commit, "prefect.yaml") if commit in RELEASES else CHECKED_IN


def separate(text):
    """Load a file so that its entries share no value through anchors."""
    return json.loads(json.dumps(load(text)))


@each_original
@pytest.mark.parametrize("policy", [TELEMETRY, SHIPPED], ids=["one class", "shipped"])
def test_unedited_copy_changes_nothing(derived, commit, policy):
    alone = derived(policy)
    assert derived(policy, original(commit)) == alone


@each_original
def test_edits_count_and_are_listed(derived, commit):
    expected = by_name(derived(SHIPPED).document)
    document = separate(original(commit))
    entries = by_name(document)
    own = {"name": "nightly", "entrypoint": "mine.py:sweep", "work_pool": {"name": "gpu"}, "tags": ["tiering"]}
    for target in (entries, expected):
        target["sweep/all"]["schedules"][0] |= {"cron": "0 1 * * *", "active": False}
        target["expire/news-data"]["parameters"]["dry_run"] = True
        target["warm-to-cold/market-data"]["work_pool"]["name"] = "exports"
        target["archive/all"]["version"] = "{{ $VERSION }}"
        del target["placement/all"]["concurrency_limit"], target["compact/all"]
        target["own"] = own
    pull = [{"prefect.deployments.steps.set_working_directory": {"directory": "/srv"}}]

    result = derived(SHIPPED, document | {"deployments": list(entries.values()), "pull": pull})

    assert (result.document["deployments"], result.document["pull"]) == (list(expected.values()), pull)
    assert set(result.notes) == {
        "schedules changed in prefect.yaml: sweep/all",
        "parameters changed in prefect.yaml: expire/news-data",
        "work_pool changed in prefect.yaml: warm-to-cold/market-data",
        "version changed in prefect.yaml: archive/all",
        "concurrency_limit changed in prefect.yaml: placement/all",
        "removed from prefect.yaml, so not deployed: compact/all",
        "added in prefect.yaml: sweep/nightly",
        "steps from prefect.yaml: pull",
    }


@pytest.mark.slow
@each_original
def test_no_random_edit_is_lost(derived, commit):
    dice = random.Random(choose_seed())
    unedited = by_name(derived(SHIPPED).document)
    values = {
        "description": "mine",
        "parameters": {"at": "2030-01-01T00:00:00Z"},
        "concurrency_limit": 3,
        "schedules": [{"cron": "* * * * *", "timezone": "UTC", "slug": "log-gaps-all-minutely"}, {"interval": 60}],
        "paused": True,
    }
    for _ in range(3):
        document = separate(original(commit))
        expected = dict(unedited)
        entries = by_name(document)
        for name in dice.sample(sorted(entries.keys() - {"log-gaps/all"}), dice.randint(1, 40)):
            if edit := {key: values[key] for key in dice.sample(sorted(values), dice.randint(0, 3))}:
                entries[name], expected[name] = entries[name] | edit, expected[name] | edit
            else:
                del entries[name], expected[name]
        text = json.dumps(document | {"deployments": list(entries.values())})
        assert by_name(derived(SHIPPED, text).document) == expected


def test_edit_to_the_value_of_an_older_release_counts(derived):
    text = released("647879d", "prefect.yaml").replace('"55 * * * *"', '"* * * * *"')
    assert crons(derived(SHIPPED, text).document)["log-gaps/all"] == ["* * * * *"]


def test_policy_sets_what_the_file_leaves_alone_also_with_templates(derived):
    text = released("647879d", "prefect.yaml").replace("POOL: system", 'POOL: "{{ $POOL }}"')
    policy = SHIPPED.replace("daily 10:30 UTC", "daily 09:00 UTC") + "\nauto_scaling: {redis_cluster: {}}\n"
    result = derived(policy, text, pool="theirs")
    assert crons(result.document)["autoscale/redis"] == ["* * * * *"]
    assert crons(result.document)["hot-to-warm/market-data"] == ["0 9 * * *"]
    pool = by_name(result.document)["sweep/all"]["work_pool"]
    assert (pool["name"], pool["job_variables"]["env"]["ARROW_DEFAULT_MEMORY_POOL"]) == ("theirs", "{{ $POOL }}")


def test_deployment_for_what_the_policy_lacks_is_reported_and_not_deployed(derived):
    names = by_name(derived(PROTECTED).document).keys()
    document = separate(released("647879d", "prefect.yaml"))
    entries = by_name(document)
    entries["backup/redis-full"]["schedules"] = []
    document["deployments"] += [
        entries["expire/news-data"] | {"name": "old"},
        entries["backup/mongodb-full"] | {"name": "noon"},
        entries["expire/news-data"] | {"name": "readings", "parameters": {"dataset": "readings"}},
    ]
    result = derived(PROTECTED, document)
    assert by_name(result.document).keys() == names | {"expire/readings"}
    assert result.notes == [
        "added in prefect.yaml: expire/readings",
        "changed in prefect.yaml, but not deployed, because the policy does not call for it: backup/redis-full",
        "added in prefect.yaml, but not deployed, because the policy has no data class news_data: expire/old",
        "added in prefect.yaml, but not deployed, because the policy has no backups of mongodb: backup/noon",
    ]


def test_entrypoint_written_as_a_path_is_the_same_deployment(derived):
    entries = derived(
        TELEMETRY, CHECKED_IN.replace("entrypoint: flows.sweep.sweep", "entrypoint: flows/sweep.py:sweep")
    )
    assert [one["entrypoint"] for one in entries.document["deployments"] if "sweep" in one["entrypoint"]] == [
        "flows/sweep.py:sweep"
    ]


@pytest.mark.parametrize("text", ["", "name: theirs\ndeployments: [{name: a}]\npull: [{a: {}}]\n"])
def test_empty_file_and_that_of_another_project_are_ignored(derived, text):
    alone = derived(TELEMETRY)
    assert derived(TELEMETRY, text) == alone


@pytest.mark.parametrize(
    "text",
    [
        "a: [",
        "- a",
        "deployments: 3",
        "deployments: [a]",
        "deployments: [{name: a}]",
        "generated: [1]",
        "deployments: [{name: a, entrypoint: b.c, work_pool: local}]",
        "deployments: [{name: a, entrypoint: b.c, schedules: 1}]",
    ],
)
def test_malformed_file_is_refused(derived, text):
    with pytest.raises(SettingsError, match="prefect.yaml"):
        derived(TELEMETRY, text)


def test_exported_file_follows_later_policies_and_keeps_its_edits(derived, tmp_path, capsys):
    derived(PROTECTED)
    file = tmp_path / "prefect.yaml"
    assert run(["schedules", "export", "--out", "prefect.yaml"]) == 0
    file.write_text(file.read_text().replace('"30 21 * * *"', '"0 23 * * *"'))
    assert run(["schedules", "export", "--out", "prefect.yaml"]) == 2
    assert run(["schedules", "export", "--out", "prefect.yaml", "--force"]) == 0

    later = TELEMETRY.replace("7d,", "4h, compression: 1d,")
    result = derived(later)
    assert result.notes == ["schedules changed in prefect.yaml: sweep/all"]
    capsys.readouterr()
    assert run(["schedules"]) == 0
    assert ["sweep/all", "0", "23", "*", "*", "*", "UTC", "schedules"] in map(
        str.split, capsys.readouterr().out.split("\n")
    )
    file.unlink()
    assert crons(result.document) == crons(derived(later).document) | {"sweep/all": ["0 23 * * *"]}


@pytest.mark.slow
@covers("tiering/cli/schedules.py:export")
def test_export_keeps_difficult_text(derived, tmp_path, capsys):
    own = [
        {
            "name": text,
            "entrypoint": "a.b",
            "description": text,
            "parameters": {text: [text]},
            "schedules": [{"slug": text}],
        }
        for text in TEXTS.values()
        if text
    ]
    wanted = derived(TELEMETRY, {"deployments": own, "pull": [{"step": dict(TEXTS)}]}).document
    assert run(["schedules", "export"]) == 0
    shown = capsys.readouterr()
    assert {key: load(shown.out)[key] for key in wanted} == wanted
    assert run(["schedules"]) == 0
    assert "\x1b" not in "".join((*shown, *capsys.readouterr()))
