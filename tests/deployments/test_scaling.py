"""The autoscaling flow is scheduled only if the policy file enables it."""

from pathlib import Path

import yaml

from deployments.apply import SCALED, SCALER, schedule_by_policy

PROJECT = Path(__file__).parents[2]


def test_autoscaling_is_scheduled_by_the_policy_file(tmp_path: Path) -> None:
    entries = yaml.safe_load((PROJECT / "prefect.yaml").read_text())["deployments"]
    places = {entry["name"]: place for place, entry in enumerate(entries) if entry["entrypoint"] == SCALER}
    assert places.keys() == SCALED.keys()
    ours = PROJECT / "deployments" / "policies.yaml"
    assert schedule_by_policy(entries, ours) == entries
    own = tmp_path / "own.yaml"
    for name, place in places.items():
        assert entries[place]["schedules"] == []
        own.write_text(ours.read_text() + f"\nauto_scaling: {{{SCALED[name]}: {{}}}}\n")
        changed = schedule_by_policy(entries, own)
        assert [one["cron"] for one in changed[place]["schedules"]] == ["* * * * *"]
        assert [one for one in changed if one not in entries] == [changed[place]]
