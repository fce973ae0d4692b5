"""Decide when to notify: alerts are grouped, repeated while they fire, and reported once when they resolve."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from tiering.monitor.plan.alerts import BY_NAME, AlertStates, Key
from tiering.monitor.plan.metrics import BY_NAME as METRICS
from tiering.monitor.plan.metrics import shown

GATHER_SECONDS = 30.0
"""Alerts that fire within this time probably have one cause, and share a notification."""


@dataclass(frozen=True, slots=True)
class Notification:
    """A notification to send now.

    Attributes:
        firing: alerts that are new or due to be repeated.
        resolved: alerts that were notified and have stopped firing.
    """

    firing: tuple[Key, ...] = ()
    resolved: tuple[Key, ...] = ()


@dataclass(frozen=True, slots=True)
class Sent:
    """The notifications sent so far.

    Attributes:
        at: when each firing alert was last notified.
        waits_since: since when a change has been waiting to be sent; None if there is none.
    """

    at: Mapping[Key, float] = field(default_factory=dict)
    waits_since: float | None = None


def choose_notification(
    states: AlertStates, sent: Sent, silenced: Mapping[str, float], now: float
) -> tuple[Notification | None, Sent]:
    """Return the notification that is due, if any, and the updated record of sent ones.

    `silenced` has the end of each alert's silence.
    """
    firing = {key for key, state in states.items() if state.is_firing and silenced.get(key[0], 0.0) <= now}
    new = {key for key in firing if key not in sent.at}
    repeated = {key for key in firing & sent.at.keys() if now - sent.at[key] >= BY_NAME[key[0]].repeat_seconds}
    resolved = {key for key in sent.at if key not in firing and silenced.get(key[0], 0.0) <= now}
    if not (new or repeated or resolved):
        return None, Sent(sent.at)
    waits_since = now if sent.waits_since is None else sent.waits_since
    if now - waits_since < GATHER_SECONDS:
        return None, Sent(sent.at, waits_since)
    known = {key: at for key, at in sent.at.items() if key not in resolved} | dict.fromkeys(new | repeated, now)
    return Notification(tuple(sorted(new | repeated)), tuple(sorted(resolved))), Sent(known)


def format_notification(notification: Notification, states: AlertStates) -> tuple[str, str]:
    """Return the title and the body of a notification."""
    names = list(dict.fromkeys(name for name, _ in notification.firing or notification.resolved))
    title = ", ".join(names) if notification.firing else f"resolved: {', '.join(names)}"
    lines = []
    for name, of in notification.firing:
        alert, state = BY_NAME[name], states[name, of]
        value = shown(METRICS[alert.metric], state.value)
        lines.append(f"{name}{f' ({of})' if of else ''}: {alert.text} Current value: {value}. {alert.remedy}")
    lines += [f"{name}{f' ({of})' if of else ''} is resolved." for name, of in notification.resolved]
    return title, "\n".join(lines)
