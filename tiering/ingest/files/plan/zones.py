"""Time zones as people write them. Offsets have the sign of ISO 8601 everywhere: UTC+8 is Beijing."""

from __future__ import annotations

import re
from datetime import UTC, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from tiering.errors import BadArgument

EXCHANGES = {
    "CN": "Asia/Shanghai",
    "HK": "Asia/Hong_Kong",
    "TW": "Asia/Taipei",
    "JP": "Asia/Tokyo",
    "US": "America/New_York",
    "UK": "Europe/London",
}
"""Market → the zone of its trading days."""

LOCAL_BY_DEFAULT = ("CN",)
"""Markets whose files write local time without saying so; those of others are in UTC where --zone says nothing."""

AMBIGUOUS = {
    "CST": {"+08:00": "China Standard Time", "-06:00": "Central Standard Time of North America"},
    "IST": {"+05:30": "India Standard Time", "+02:00": "Israel Standard Time"},
    "BST": {"+01:00": "British Summer Time", "+06:00": "Bangladesh Standard Time"},
    "AST": {"-04:00": "Atlantic Standard Time", "+03:00": "Arabia Standard Time"},
}
"""Abbreviation → what it can mean, by offset."""

_ABBREVIATED = {
    **dict.fromkeys(("Z", "UTC", "GMT", "UT"), 0),
    **{"EST": -5, "EDT": -4, "CDT": -5, "MST": -7, "MDT": -6, "PST": -8, "PDT": -7},
    **{"CET": 1, "CEST": 2, "EET": 2, "EEST": 3, "HKT": 8, "SGT": 8, "BJT": 8, "JST": 9, "KST": 9},
}
_NAMED = {"BEIJING": "Asia/Shanghai", "北京时间": "Asia/Shanghai", "北京": "Asia/Shanghai", "上海": "Asia/Shanghai"}
_OFFSET = re.compile(r"(?:UTC|GMT)?\s*([+-]?)(\d{1,2})(?::?([0-5]\d))?", re.IGNORECASE)


def parse_zone(text: str) -> tzinfo | None:
    """Read a zone: `UTC+8`, `+08:00`, `8`, `EST`, `Asia/Shanghai`; None where it is none, or one of `AMBIGUOUS`."""
    name = text.strip()
    if name.upper() in _ABBREVIATED:
        hours = _ABBREVIATED[name.upper()]
        return timezone(timedelta(hours=hours)) if hours else UTC
    if found := _OFFSET.fullmatch(name):
        offset = timedelta(hours=int(found[2]), minutes=int(found[3] or 0))
        if offset > timedelta(hours=15):
            return None
        return timezone(-offset if found[1] == "-" else offset) if offset else UTC
    if name.upper() in AMBIGUOUS:
        return None
    try:
        return ZoneInfo(_NAMED.get(name.upper(), name))
    except (ZoneInfoNotFoundError, ValueError, OSError):  # OSError: the name of a folder, such as `Asia`
        return None


def readings_of(name: str) -> tuple[str, str]:
    """Say what one of `AMBIGUOUS` can mean, and which options decide."""
    readings = AMBIGUOUS[name.strip().upper()]
    meanings = " or ".join(f"{meaning} ({offset})" for offset, meaning in readings.items())
    return f"{name} is {meanings}", f"Say {' or '.join(f'--zone {offset}' for offset in readings)}"


def zone_given(text: str) -> tzinfo:
    """Read the zone that a person gave; BadArgument where it is none, or can mean two."""
    zone = parse_zone(text)
    if zone is None:
        cause, hint = "no time zone of that name", "Write it like Asia/Shanghai, UTC+8 or +08:00."
        if text.strip().upper() in AMBIGUOUS:
            cause, hint = readings_of(text)
        raise BadArgument("read --zone", repr(text), cause, hint)
    return zone
