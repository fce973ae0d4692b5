"""The monitor's state after a poll."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from tiering.model.watched import MissingRight, Series
from tiering.monitor.plan.alerts import ALERTS, AlertRule, AlertStates


@dataclass(frozen=True, slots=True)
class MonitorState:
    """The result of the last poll.

    Attributes:
        now: its Unix time.
        silenced: the end of each alert's silence.
        silent: for each unreachable store, the seconds since it last responded.
        has_channels: whether notifications go anywhere besides the log.
        details: see `Sample`.
        rules: the alerts, with the policy's thresholds.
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
