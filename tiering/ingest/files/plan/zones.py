"""Parse time zone names, abbreviations and offsets. Offsets always have the ISO 8601 sign: UTC+8 is Beijing."""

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
    **{"KR": "Asia/Seoul", "SG": "Asia/Singapore", "IN": "Asia/Kolkata", "AU": "Australia/Sydney"},
    **{"GB": "Europe/London", "DE": "Europe/Berlin", "FR": "Europe/Paris", "NL": "Europe/Amsterdam"},
    **{"IT": "Europe/Rome", "ES": "Europe/Madrid", "SE": "Europe/Stockholm"},
    **{"CA": "America/Toronto", "BR": "America/Sao_Paulo"},
}
"""Maps each market to the time zone of its stock exchange."""

LOCAL_BY_DEFAULT = ("CN",)
"""Markets whose naive timestamps default to exchange time. All others default to UTC."""

UTC_NAMES = ("UTC", "Etc/UTC", "GMT", "Etc/GMT")

AMBIGUOUS = {
    "CST": {"+08:00": "China Standard Time", "-06:00": "Central Standard Time of North America"},
    "IST": {"+05:30": "India Standard Time", "+02:00": "Israel Standard Time"},
    "BST": {"+01:00": "British Summer Time", "+06:00": "Bangladesh Standard Time"},
    "AST": {"-04:00": "Atlantic Standard Time", "+03:00": "Arabia Standard Time"},
}
"""Maps each ambiguous time zone abbreviation, such as CST, to its possible meanings by UTC offset."""

_ABBREVIATED = {
    **dict.fromkeys(("Z", "UTC", "GMT", "UT"), 0),
    **{"EST": -5, "EDT": -4, "CDT": -5, "MST": -7, "MDT": -6, "PST": -8, "PDT": -7},
    **{"CET": 1, "CEST": 2, "EET": 2, "EEST": 3, "HKT": 8, "SGT": 8, "BJT": 8, "JST": 9, "KST": 9},
}
_NAMED = {"BEIJING": "Asia/Shanghai", "北京时间": "Asia/Shanghai", "北京": "Asia/Shanghai", "上海": "Asia/Shanghai"}
_NAMED |= {"ET": "America/New_York"}
_OFFSET = re.compile(r"(?:UTC|GMT)?\s*([+-]?)(\d{1,2})(?::?([0-5]\d))?", re.IGNORECASE)


def parse_zone(text: str) -> tzinfo | None:
    """Parse a zone such as `UTC+8`, `+08:00`, `8`, `EST` or `Asia/Shanghai`. Return None if unknown or ambiguous."""
    name = text.strip()
    if name.upper() in _ABBREVIATED:
        hours = _ABBREVIATED[name.upper()]
        return timezone(timedelta(hours=hours)) if hours else UTC
    if match := _OFFSET.fullmatch(name):
        offset = timedelta(hours=int(match[2]), minutes=int(match[3] or 0))
        if offset > timedelta(hours=15):
            return None
        if not offset:
            return UTC
        return timezone(-offset if match[1] == "-" else offset)
    if name.upper() in AMBIGUOUS:
        return None
    try:
        return ZoneInfo(_NAMED.get(name.upper(), name))
    except ZoneInfoNotFoundError, ValueError, OSError:  # OSError: a directory of the tz database, such as `Asia`
        return None


def explain_ambiguity(name: str) -> tuple[str, str]:
    """Return the cause and remedy of the error for an ambiguous abbreviation."""
    readings = AMBIGUOUS[name.strip().upper()]
    meanings = " or ".join(f"{meaning} ({offset})" for offset, meaning in readings.items())
    return f"{name} could be {meanings}", f"Use {' or '.join(f'--zone {offset}' for offset in readings)}"


def require_zone(text: str) -> tzinfo:
    """Parse the `--zone` option. Raises BadArgument if the zone is unknown or ambiguous."""
    zone = parse_zone(text)
    if zone is None:
        cause = "this time zone is unknown"
        hint = "Use a form such as Asia/Shanghai, UTC+8 or +08:00."
        if text.strip().upper() in AMBIGUOUS:
            cause, hint = explain_ambiguity(text)
        raise BadArgument("read --zone", repr(text), cause, hint)
    return zone
