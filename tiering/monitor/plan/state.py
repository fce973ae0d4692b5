"""A data class for the metric values and alert states that resulted from the monitor's latest poll."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from tiering.model.watched import MissingRight, Series
from tiering.monitor.plan.alerts import ALERTS, AlertRule, AlertStates


@dataclass(frozen=True, slots=True)
class MonitorState:
    """The metric values and alert states as of the monitor's last poll.

    Attributes:
        now: The Unix time of the poll.
        silenced: For each silenced alert, the Unix time at which its silence ends.
        silent: For each unreachable server, the seconds since it last responded.
        has_channels: Whether notifications go anywhere besides the log.
        details: For some series, a text that explains the value and is included in notifications.
        rules: The alert rules, with the policy's thresholds.
    """

    now: float
    values: Mapping[Series, float]
    alerts: AlertStates
    silenced: Mapping[str, float]
    silent: Mapping[str, float]
    has_channels: bool
    missing_rights: Sequence[MissingRight] = ()
    details: Mapping[Series, str] = field(default_factory=dict)
    rules: Sequence[AlertRule] = ALERTS
