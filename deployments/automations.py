"""Prepare the Prefect automations in automations.yaml for a deploy.

Each automation is limited to the runs of Tiering's deployments, and merged with the changes that users have made to it
on the Prefect server.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from pathlib import Path

import yaml
from prefect.events.schemas.automations import AutomationCore
from pydantic import ValidationError

from deployments.ownership import AUTOMATION_TAG
from tiering.config.prefect_api import Entry
from tiering.errors import SettingsError
from tiering.launch import PROJECT
from tiering.settings import read_text

FILE = Path("deployments", "automations.yaml")
SHIPPED = ("crash-runs-without-heartbeat", "crash-runs-that-never-beat", "start-abandoned-runs-again")
"""The built-in automations that are restricted to Tiering's runs, even if read from the project's own file."""


def read_automations(project: Path) -> list[Entry]:
    """Read the project's automations, or else the shipped ones, in the format of Prefect's API.

    Raises:
        SettingsError: the file is invalid.
    """
    file = project / FILE if (project / FILE).exists() else Path(PROJECT, FILE)
    try:
        document = yaml.safe_load(read_text(file)) or []
        entries = document.get("automations") or [] if isinstance(document, dict) else document
        return [
            AutomationCore.model_validate(entry).model_dump(mode="json", exclude={"owner_resource"})
            for entry in entries
        ]
    except (yaml.YAMLError, ValidationError) as exc:
        raise SettingsError("read", str(file), " ".join(str(exc).split()), "Correct the file.") from exc


def limit_to_deployments(automation: Entry, deployments: Collection[str]) -> Entry:
    """Make an automation match only the runs of the deployments with these ids.

    The deployment is used as the filter because both heartbeat events and state change events name it. Flow names, work
    pools and tags would not do, because other projects may share them.
    """
    ids = [f"prefect.deployment.{deployment_id}" for deployment_id in sorted(deployments)]
    related = {"prefect.resource.role": "deployment", "prefect.resource.id": ids}
    return automation | {"trigger": automation["trigger"] | {"match_related": related}}


def merge(definition: Entry, existing: Entry | None) -> Entry:
    """Return an automation's definition with Tiering's tag, preserving users' changes on the server.

    The preserved changes are disabling the automation, and adding actions or tags.
    """
    existing = existing or {}
    merged = definition | {
        "enabled": definition["enabled"] and existing.get("enabled", True),
        "tags": sorted({AUTOMATION_TAG, *definition["tags"], *(existing.get("tags") or [])}),
    }
    for key in ("actions", "actions_on_trigger", "actions_on_resolve"):
        type_counts = Counter(action["type"] for action in definition[key])
        extra_actions = []
        for action in existing.get(key, []):
            type_counts[action["type"]] -= 1
            if type_counts[action["type"]] < 0:
                extra_actions.append(action)
        merged[key] = [*definition[key], *extra_actions]
    return merged


def is_same_automation(first: Entry, second: Entry) -> bool:
    """Compare two automations, ignoring ids and the order of event names."""
    return AutomationCore.model_validate(first).model_dump() == AutomationCore.model_validate(second).model_dump()
