"""Read automations.yaml, limit its rules to the runs of our deployments, and merge them with users' changes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from pathlib import Path

import yaml
from prefect.events.schemas.automations import AutomationCore
from pydantic import ValidationError

from deployments.ownership import AUTOMATION_TAG
from tiering.errors import SettingsError
from tiering.launch import PROJECT
from tiering.prefect_api import Entry
from tiering.settings import read_text

FILE = Path("deployments", "automations.yaml")
SHIPPED = ("crash-runs-without-heartbeat", "crash-runs-that-never-beat", "start-abandoned-runs-again")
"""The automations that `limit_to` applies to, also in a copy of an earlier release's file."""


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


def limit_to(automation: Entry, deployments: Collection[str]) -> Entry:
    """Make an automation match only the runs of the deployments with these ids.

    Heartbeats and state changes both name the deployment. Flow names, pools and tags may be shared with others.
    """
    ids = [f"prefect.deployment.{one}" for one in sorted(deployments)]
    related = {"prefect.resource.role": "deployment", "prefect.resource.id": ids}
    return automation | {"trigger": automation["trigger"] | {"match_related": related}}


def merge(wanted: Entry, found: Entry | None) -> Entry:
    """Add our tag, and what somebody has changed on the server: that it is disabled, and further actions and tags."""
    found = found or {}
    merged = wanted | {
        "enabled": wanted["enabled"] and found.get("enabled", True),
        "tags": sorted({AUTOMATION_TAG, *wanted["tags"], *(found.get("tags") or [])}),
    }
    for key in ("actions", "actions_on_trigger", "actions_on_resolve"):
        ours, added = Counter(action["type"] for action in wanted[key]), []
        for action in found.get(key, []):
            ours[action["type"]] -= 1
            if ours[action["type"]] < 0:
                added.append(action)
        merged[key] = [*wanted[key], *added]
    return merged


def is_same(one: Entry, other: Entry) -> bool:
    """Compare two automations, ignoring ids and the order of event names."""
    return AutomationCore.model_validate(one).model_dump() == AutomationCore.model_validate(other).model_dump()
