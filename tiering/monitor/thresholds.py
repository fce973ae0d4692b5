"""Load the alert rules with the thresholds of the policy file."""

from __future__ import annotations

from pathlib import Path

from tiering.monitor.plan.alerts import AlertRule, with_thresholds
from tiering.policy.thresholds import parse_thresholds
from tiering.settings import configured_policies, read_policies


def load_alert_rules(file: Path | None = None) -> tuple[AlertRule, ...]:
    """Return the alert rules with the thresholds of a policy file, by default the configured one.

    Raises PolicyError if the file is invalid.
    """
    file = file or configured_policies()
    return with_thresholds(parse_thresholds(read_policies(file), str(file)))
