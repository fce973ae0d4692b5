"""Parse the size limits in the policy file's `sweep` section: `disk_budget`, `wal_budget` and `run_budget`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from decimal import Decimal

from tiering.model.space import SpaceBudget
from tiering.policy.reader import PolicyKey

BUDGET_KEYS = {"disk_budget": "disk_bytes", "wal_budget": "wal_bytes"}
RUN_BUDGET_KEY = "run_budget"
_UNITS = {"kB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40}
_SIZE = re.compile(rf"([0-9]{{1,6}}(?:\.[0-9]{{1,3}})?) ?({'|'.join(_UNITS)})")


def read_budget(section: Mapping[str, object], at: PolicyKey) -> SpaceBudget:
    """Parse `disk_budget` and `wal_budget`, which limit the disk space and the WAL that moves may use."""
    sizes = {field: _read_size(section[key], at / key) for key, field in BUDGET_KEYS.items() if key in section}
    return SpaceBudget(**sizes)


def read_run_budget(section: Mapping[str, object], at: PolicyKey) -> int | None:
    """Read `run_budget`, the most bytes of a dataset to move in one pass. None means no limit."""
    return _read_size(section.get(RUN_BUDGET_KEY, "32GB"), at / RUN_BUDGET_KEY)


def _read_size(value: object, at: PolicyKey) -> int | None:
    if value == "none":
        return None
    match = _SIZE.fullmatch(value) if isinstance(value, str) else None
    if match is None or not Decimal(match[1]):
        hint = f"Write a positive number and a unit ({', '.join(_UNITS)}), for example 20GB; or `none` for no limit."
        raise at.error(f"{value!r} is not a size", hint)
    return int(Decimal(match[1]) * _UNITS[match[2]])
