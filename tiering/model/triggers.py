"""Recognise a trigger function that only records when its row was changed, as for an `updated_at` column."""

from __future__ import annotations

import re

_SETS_ONLY_A_TIME = re.compile(
    r"""\s* begin \s+ new\.(\w+|"\w+") \s* :?= \s* (now\(\)|current_timestamp|clock_timestamp\(\)) \s* ;
        \s* return \s+ new \s* ; \s* end [\s;]*""",
    re.IGNORECASE | re.VERBOSE,
)


def find_stamped_column(source: str) -> str:
    """Return the column that a PL/pgSQL trigger function sets to the current time, or "" if it does anything else."""
    match = _SETS_ONLY_A_TIME.fullmatch(source)
    if match is None:
        return ""
    name = match[1]
    return name.strip('"') if name.startswith('"') else name.lower()
