"""Decide when the monitor sends notifications about alerts.

Alerts are grouped into messages. An alert is repeated while it keeps firing, and is reported once more when it
resolves.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from tiering.model.text import one_line
from tiering.model.watched import Series
from tiering.monitor.plan.alerts import BY_NAME, AlertStates, Key, series_of
from tiering.monitor.plan.metrics import BY_NAME as METRICS_BY_NAME
from tiering.monitor.plan.metrics import format_metric

GATHER_SECONDS = 30.0
"""Alerts that fire within this time probably have one cause, and share a notification."""

DETAIL_CHARACTERS_MAX = 500


@dataclass(frozen=True, slots=True)
class Notification:
    """A notification about alerts that is due to be sent now.

    Attributes:
        firing: The alerts that have started to fire, or whose notification is due to be repeated.
        resolved: The alerts that users were notified about, and that have stopped firing.
    """

    firing: tuple[Key, ...] = ()
    resolved: tuple[Key, ...] = ()


@dataclass(frozen=True, slots=True)
class SentNotifications:
    """The record of which alerts users have been notified about.

    Attributes:
        at: For each firing alert, the Unix time of its last notification.
        waits_since: The Unix time since which a change has been waiting to be sent, or None if there is none.
    """

    at: Mapping[Key, float] = field(default_factory=dict)
    waits_since: float | None = None


def choose_notification(
    states: AlertStates, sent: SentNotifications, silenced: Mapping[str, float], now: float, held: Collection[Key] = ()
) -> tuple[Notification | None, SentNotifications]:
    """Return the notification that is due, if any, and the updated record of sent notifications.

    `silenced` maps each silenced alert to the end of its silence. The alerts in `held` are left out of the
    notification. An alert that is pending again, as after a restart, is not reported as resolved.
    """
    unsilenced = {key for key in (*states, *sent.at) if silenced.get(key[0], 0.0) <= now and key not in held}
    firing = {key for key in unsilenced & states.keys() if states[key].is_firing}
    new = {key for key in firing if key not in sent.at}
    repeated = {key for key in firing & sent.at.keys() if now - sent.at[key] >= BY_NAME[key[0]].repeat_seconds}
    resolved = unsilenced - states.keys()
    if not (new or repeated or resolved):
        return None, SentNotifications(sent.at)
    waits_since = now if sent.waits_since is None else sent.waits_since
    if now - waits_since < GATHER_SECONDS:
        return None, SentNotifications(sent.at, waits_since)
    sent_at = {key: at for key, at in sent.at.items() if key not in resolved} | dict.fromkeys(new | repeated, now)
    return Notification(tuple(sorted(new | repeated)), tuple(sorted(resolved))), SentNotifications(sent_at)


def shorten_detail(detail: str) -> str:
    """Collapse text, such as a flow run's message, to one line of limited length that ends like a sentence."""
    text = one_line(" ".join(detail.split()))
    if len(text) > DETAIL_CHARACTERS_MAX:
        return text[:DETAIL_CHARACTERS_MAX] + "…"
    return text.removesuffix(".") + "."


def format_notification(
    notification: Notification, states: AlertStates, details: Mapping[Series, str]
) -> tuple[str, str]:
    """Return the title and the body of a notification."""
    names = list(dict.fromkeys(name for name, _ in notification.firing or notification.resolved))
    title = ", ".join(names) if notification.firing else f"resolved: {', '.join(names)}"
    lines = []
    for name, label in notification.firing:
        text = describe_alert((name, label), states, details)
        lines.append(f"{_format_key(name, label)}: {text} {BY_NAME[name].remedy_for(label)}")
    lines += [f"{_format_key(name, label)} is resolved." for name, label in notification.resolved]
    return title, "\n".join(lines)


def describe_alert(key: Key, states: AlertStates, details: Mapping[Series, str]) -> str:
    """Say what is wrong, with the cause or else the metric's value."""
    alert = BY_NAME[key[0]]
    value = format_metric(METRICS_BY_NAME[alert.metric], states[key].value)
    return f"{alert.text} {shorten_detail(details.get(series_of(key)) or f'Current value: {value}.')}"


def _format_key(name: str, label: str) -> str:
    return f"{name} ({label})" if label else name
