"""Recognize what earlier releases created on a Prefect server, and the prefect.yaml files that they shipped."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from functools import cache
from importlib.resources import files
from typing import Any

import yaml

_AUTOMATION_MESSAGE = re.compile(r"from the ledger; nothing is lost\.|for 5 minutes\. Its worker (has )?died")


@cache
def read_released_checksums() -> tuple[dict[str, str], ...]:
    """Return the checksums of each deployment in the shipped prefect.yaml files that have none, oldest file first."""
    text = files("tiering.upgrade.readers").joinpath("prefect_checksums.yaml").read_text(encoding="utf-8")
    return tuple(yaml.safe_load(text).values())


def is_released_pool(pool: Mapping[str, Any]) -> bool:
    """Return whether a work pool has the name of the one that was created without a description."""
    return bool(pool["name"] == "local")


def is_released_automation(automation: Mapping[str, Any]) -> bool:
    """Return whether an automation is one of those that were created without a tag, judging by its state message."""
    return any(_AUTOMATION_MESSAGE.search(action.get("message") or "") for action in automation["actions"])


def list_obsolete_limits(marks: Iterable[Mapping[str, Any] | None], datasets: Iterable[str]) -> list[str]:
    """Return the names of the concurrency limits that releases up to 0.3.0 created, one for each dataset.

    The list is empty unless such a release made the last deploy, which shows in `marks` that have no version.
    """
    if all("version" in (mark or {}) for mark in marks):
        return []
    return [f"tiering-{dataset}" for dataset in datasets]
