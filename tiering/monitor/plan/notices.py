"""Whom to tell, and when: one notice for what belongs together, one more while it goes on, one when it is over."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from tiering.monitor.plan.alerts import BY_NAME, Standings
from tiering.monitor.plan.metrics import BY_NAME as NUMBERS
from tiering.monitor.plan.metrics import shown

GATHER_SECONDS = 30.0
"""What rings within so short a time has one cause, and is told at once."""

Key = tuple[str, str]


@dataclass(frozen=True, slots=True)
class News:
    """What a person is to be told now.

    Attributes:
        ringing: that are new, or are told again.
        over: that rang, were told, and do not ring any more.
    """

    ringing: tuple[Key, ...] = ()
    over: tuple[Key, ...] = ()


@dataclass(frozen=True, slots=True)
class Told:
    """What people know.

    Attributes:
        at: alert → when it was told last.
        waits_since: since when there is something that they do not know; None: there is nothing.
    """

    at: Mapping[Key, float] = field(default_factory=dict)
    waits_since: float | None = None


def choose_news(
    standings: Standings, told: Told, silenced: Mapping[str, float], now: float
) -> tuple[News | None, Told]:
    """Choose what is told now, and say what people know then.

    `silenced`: alert → until when nobody wants to hear of it.
    """
    ringing = {key for key, standing in standings.items() if standing.is_ringing and silenced.get(key[0], 0.0) <= now}
    new = {key for key in ringing if key not in told.at}
    again = {key for key in ringing & told.at.keys() if now - told.at[key] >= BY_NAME[key[0]].again_seconds}
    over = {key for key in told.at if key not in ringing and silenced.get(key[0], 0.0) <= now}
    if not (new or again or over):
        return None, Told(told.at)
    waits_since = now if told.waits_since is None else told.waits_since
    if now - waits_since < GATHER_SECONDS:
        return None, Told(told.at, waits_since)
    known = {key: at for key, at in told.at.items() if key not in over} | dict.fromkeys(new | again, now)
    return News(tuple(sorted(new | again)), tuple(sorted(over))), Told(known)


def written(news: News, standings: Standings) -> tuple[str, str]:
    """Write the news: a line, and what to do."""
    names = list(dict.fromkeys(name for name, _ in news.ringing or news.over))
    title = ", ".join(names) if news.ringing else f"over: {', '.join(names)}"
    lines = []
    for name, of in news.ringing:
        alert, standing = BY_NAME[name], standings[name, of]
        value = shown(NUMBERS[alert.number], standing.value)
        lines.append(f"{name}{f' ({of})' if of else ''}: {alert.text} It is {value}. {alert.first}")
    lines += [f"{name}{f' ({of})' if of else ''} is over." for name, of in news.over]
    return title, "\n".join(lines)
