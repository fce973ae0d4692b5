"""Parse the optional `schedules:` section of the policy file, which changes or disables Prefect schedules.

deployments.py defines the deployments and their default schedules, and checks the names used in this section.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

from tiering.policy.reader import PolicyKey, read_sections

SECTION = "schedules"
KEYS = ("cron", "timezone", "parameters")

_CALENDAR = re.compile(
    r"(?:daily|weekly (?P<weekday>[A-Za-z]{3})|(?:monthly|yearly (?P<month>[A-Za-z]{3})) (?P<day>[0-9]{1,2}))"
    r" (?:at )?(?P<hour>[01]?[0-9]|2[0-3]):(?P<minute>[0-5][0-9])(?: (?P<zone>\S+))?"
)
_EVERY = re.compile(r"every ([0-9]{1,4}) ?(h|hours?|min|minutes?)")
_PART = re.compile(r"(?:\*|(\w{1,3})(?:-(\w{1,3}))?)(?:/([0-9]{1,2}))?", re.ASCII)
FORMS_HINT = (
    "Write `every 4h`, `daily 02:30 UTC`, `weekly sun 02:30 UTC`, `monthly 1 02:30 UTC`, `yearly jan 1 02:30 UTC`, "
    'a cron expression in quotes such as "30 2 * * *", or a list of these.'
)
_DAYS_IN_EVERY_MONTH = 28
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_MONTH_DAYS = (31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)
_FIELDS = (
    ("minute", range(60), ()),
    ("hour", range(24), ()),
    ("day of the month", range(1, 32), ()),
    ("month", range(1, 13), _MONTHS),
    ("day of the week", range(8), ("sun", "mon", "tue", "wed", "thu", "fri", "sat")),
)
"""For each field of a cron expression: its name, its valid numbers, and the words that stand for them, such as
`jan`.
"""


@dataclass(frozen=True, slots=True)
class Schedule:
    """One cron schedule of a Prefect deployment.

    Attributes:
        parameters: Flow parameters that override the deployment's in the runs of this schedule.
        slug: The schedule's id on the Prefect server, where it may be paused. Empty until it belongs to a deployment.
    """

    cron: str
    timezone: str = "UTC"
    parameters: Mapping[str, object] = field(default_factory=dict)
    slug: str = ""


def parse_schedules(text: str, file: str) -> dict[str, tuple[Schedule, ...]]:
    """Parse the `schedules` section from the text of a policy file. Raises PolicyError if it is invalid."""
    at = PolicyKey(file, SECTION)
    return read_schedules(read_sections(text, at).get(SECTION), at)


def read_schedules(body: object, at: PolicyKey) -> dict[str, tuple[Schedule, ...]]:
    """Parse the value of the `schedules` section into schedules by deployment name. `off` becomes an empty tuple."""
    if body is None:
        return {}
    if not isinstance(body, dict):
        raise at.error(
            "the value must be a mapping of deployment names", "Write, for example, sweep/all: daily 21:30 UTC."
        )
    return {str(name): _read_schedule_list(value, at / name) for name, value in body.items()}


def _step_field(step: int, period: int) -> str:
    """Return the cron field for every `step`-th value of a field with `period` values, such as `*/15`."""
    if step == 1:
        return "*"
    return "0" if step == period else f"*/{step}"


def cron_every_hours(hours: int, minute: int = 0) -> str:
    """Return the cron expression that fires every `hours` hours, counted from midnight. `hours` must divide 24."""
    return f"{minute} {_step_field(hours, 24)} * * *"


def cron_every_minutes(minutes: int) -> str:
    """Return the cron expression that fires every `minutes` minutes. The interval must divide an hour or be whole
    hours.
    """
    return f"{_step_field(minutes, 60)} * * * *" if minutes < 60 else cron_every_hours(minutes // 60)


def _read_schedule_list(value: object, at: PolicyKey) -> tuple[Schedule, ...]:
    if value is False or value == "off":  # YAML reads an unquoted `off` as false
        return ()
    if not isinstance(value, list):
        return (read_schedule(value, at),)
    schedules: list[Schedule] = []
    for index, item in enumerate(value):
        if (schedule := read_schedule(item, at / index)) in schedules:
            raise (at / index).error("the list has this schedule twice", "Remove one of the two entries.")
        schedules.append(schedule)
    return tuple(schedules)


def read_schedule(value: object, at: PolicyKey) -> Schedule:
    """Parse one schedule, such as `every 4h`, `daily 02:30 UTC`, a cron expression, or a mapping with a `cron` key."""
    if isinstance(value, dict):
        fields = at.read_mapping(value, KEYS)
        if not isinstance(cron := fields.get("cron"), str):
            raise (at / "cron").error("the value must be a cron expression", 'Write, for example, "30 2 * * *".')
        zone = _read_zone(fields.get("timezone", "UTC"), at / "timezone")
        return Schedule(
            _read_cron(cron.split(), at / "cron"), zone, _read_parameters(fields.get("parameters"), at / "parameters")
        )
    words = value.split() if isinstance(value, str) else []
    if match := _CALENDAR.fullmatch(" ".join(words)):
        return _read_calendar(match, at)
    if minutes := _read_interval_minutes(" ".join(words), at):
        return Schedule(cron_every_minutes(minutes))
    if len(words) not in (len(_FIELDS), len(_FIELDS) + 1) or words[0].isalpha():
        raise at.error(f"{value!r} is not a schedule", FORMS_HINT)
    if len(words) > len(_FIELDS) and words[-1][0].isalpha():
        return Schedule(_read_cron(words[:-1], at), _read_zone(words[-1], at))
    return Schedule(_read_cron(words, at))


def _read_calendar(match: re.Match[str], at: PolicyKey) -> Schedule:
    if not match["zone"]:
        raise at.error(f"{match[0]!r} has no time zone", f"Write `{match[0]} UTC`, or name a zone: Asia/Shanghai.")
    if not match["month"] and int(match["day"] or 1) > _DAYS_IN_EVERY_MONTH:
        raise at.error(f"{match[0]!r} would skip the shorter months", f"Choose a day up to {_DAYS_IN_EVERY_MONTH}.")
    words = [match[name] or "*" for name in ("minute", "hour", "day", "month", "weekday")]
    fields = zip(words, expand_cron(_read_cron(words, at)), strict=True)
    cron = " ".join(word if word == "*" else str(min(values)) for word, values in fields)
    return Schedule(cron, _read_zone(match["zone"], at))


@lru_cache(maxsize=64)
def expand_cron(cron: str) -> tuple[frozenset[int], ...]:
    """Return the values that each field of a valid cron expression matches."""
    fields = []
    for word, (_, values, names) in zip(cron.lower().split(), _FIELDS, strict=True):
        fields.append(frozenset(value for part in word.split(",") for value in _expand_cron_part(part, values, names)))
    return tuple(fields)


def _read_interval_minutes(text: str, at: PolicyKey) -> int | None:
    """Parse text such as `every 4h` or `every 15min` into a number of minutes. Return None for text of another form."""
    if (match := _EVERY.fullmatch(text)) is None:
        return None
    count = int(match[1])
    if match[2].startswith("h"):
        if count == 0 or 24 % count:
            raise at.error(f"{count} hours do not divide a day evenly", "Use 1, 2, 3, 4, 6, 8, 12 or 24 hours.")
        return count * 60
    if count == 0 or 60 % count:
        raise at.error(
            f"{count} minutes do not divide an hour evenly", "Use 1, 2, 3, 4, 5, 6, 10, 12, 15, 20 or 30 minutes."
        )
    return count


def _read_cron(words: list[str], at: PolicyKey) -> str:
    """Validate a cron expression: it must have five standard fields and match at least one date. Return its text.

    Libraries accept expressions on which they disagree: `0 5-5 * * *` is daily for cronsim, and hourly for Prefect.
    """
    text = " ".join(words)
    if len(words) != len(_FIELDS):
        hint = f"Write five fields: {', '.join(noun for noun, _, _ in _FIELDS)}."
        raise at.error(f"the cron expression {text!r} has {len(words)} fields", hint)
    for word, (noun, values, names) in zip(words, _FIELDS, strict=True):
        parts = [_expand_cron_part(part, values, names) for part in word.lower().split(",")]
        if not all(parts) or (len(parts) > 1 and "*" in word.split(",")):
            hint = f"Write *, a number from {values[0]} to {values[-1]}, an ascending range a-b, a step */n, or a list."
            raise at.error(f"{word!r} in {text!r} is not a valid {noun}", hint)
    days, months = expand_cron(text)[2:4]
    if min(days) > max(_MONTH_DAYS[month - 1] for month in months):
        raise at.error(f"the schedule {text!r} specifies a day that does not exist", "Correct the day or the month.")
    return text


def _expand_cron_part(part: str, values: range, names: tuple[str, ...]) -> range:
    """Return the values that one comma-separated part of a cron field, such as `1-5`, matches. Empty if it is
    invalid.
    """
    if (match := _PART.fullmatch(part)) is None:
        return range(0)
    numbers = dict(zip(names, values, strict=False))
    first, last = (int(word) if word and word.isdigit() else numbers.get(word, -1) for word in match.group(1, 2))
    step = int(match[3] or 1)
    if match[1] is None:
        first = values[0]
        last = values[-1]
    elif match[2] is None and match[3] is None:
        last = first
    elif first >= last:  # also `5/10` and `5-5`, which implementations of cron read in different ways
        return range(0)
    is_valid = first in values and last in values and 0 < step <= values[-1]
    return range(first, last + 1, step) if is_valid else range(0)


def _read_zone(value: object, at: PolicyKey) -> str:
    try:
        # The files `localtime`, `posix/…` and `right/…` exist only on some machines.
        if isinstance(value, str) and value[:1].isupper():
            return ZoneInfo(value).key
    except ZoneInfoNotFoundError, ValueError, OSError:
        pass
    zones = {
        name.lower(): zone for zone in sorted(available_timezones() - {"localtime"}) for name in _zone_aliases(zone)
    }
    matches = difflib.get_close_matches(str(value).lower(), zones, n=1, cutoff=0.8)
    hint = (
        f"Did you mean {zones[matches[0]]!r}?" if matches else "Write an IANA name, for example UTC or Asia/Shanghai."
    )
    raise at.error(f"{value!r} is not a time zone", hint)


def _zone_aliases(zone: str) -> tuple[str, ...]:
    return (zone,) if zone.startswith("Etc/") else (zone, zone.rpartition("/")[2])


def _read_parameters(value: object, at: PolicyKey) -> dict[str, object]:
    if value is None:
        return {}
    if not isinstance(value, dict) or not all(isinstance(item, str | int | None) for item in value.values()):
        raise at.error(
            "the value must map the flow's parameters to text, whole numbers or true and false",
            "If a parameter is a date or a time, put it in quotes.",
        )
    return {str(name): item for name, item in value.items()}
