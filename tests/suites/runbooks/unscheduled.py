"""Deployments that run only when a test starts them."""

from pathlib import Path

import yaml

from tiering.launch import PROJECT


def write_unscheduled_deployments(directory):
    """Give a project the shipped deployments without their schedules, so that only the test starts flows."""
    document = yaml.safe_load(Path(PROJECT, "prefect.yaml").read_text())
    document["deployments"] = [entry | {"schedules": []} for entry in document["deployments"]]
    (directory / "prefect.yaml").write_text(yaml.safe_dump(document))
