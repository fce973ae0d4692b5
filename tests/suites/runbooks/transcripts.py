"""Compare the output that a page shows with what its command printed.

The lines must be the same, and in the same order. `...` stands for any lines, or within a line for any text. Spacing,
empty lines and the rules under table headings do not count. Nor do the values in `VARYING`; counts and verdicts do.
"""

import re

OMITTED = "..."
FIRST_USE = "compiling functions for this CPU, once per installation"
"""A notice that any command may print in a new installation."""
VARYING = {
    "time": r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d(?::[\d.]+)?(?:Z|\+00(?::00)?)",
    "backup_or_drill": r"\d{8}T\d{6,}Z(?:-full-[0-9a-f]{6})?",
    "hash": r"\b[0-9a-f]{16,}\b",
    "lsn": r"\b0/[0-9A-F]{7,8}\b",
    "size": r"\b\d[\d,.]* [kMG]?B\b",
    "duration": r"\b\d[\d,.]* [sh]\b",
    "change": r"(?:(?<=update )|(?<=delete ))\d+",
    "port": r"(?<=127\.0\.0\.1:)\d+",
    "path": r"(?<!\S)(?:/[\w.-]+){2,}",
}
SECONDS = r"-?\b\d[\d,]*\.\d{3}\b"
"""A duration without a unit. It varies only below a heading that has one."""


def find_difference(shown, printed):
    """Return the first difference, or None."""
    lines = _significant_lines(printed)
    positions = {0}  # where in `lines` the page may have arrived
    varying = VARYING
    for line in _significant_lines(shown):
        if line == OMITTED:
            positions = set(range(min(positions), len(lines) + 1))
            continue
        pattern = ".*".join(_pattern_of(part, varying) for part in line.split(OMITTED))
        positions = {at + 1 for at in positions if at < len(lines) and re.fullmatch(pattern, lines[at])}
        if not positions:
            return f"this line is not printed at its place: {line}"
        if line.endswith(" seconds") or " (s) " in line:
            varying = VARYING | {"seconds": SECONDS}
    return None if len(lines) in positions else f"the page leaves out: {lines[max(positions)]}"


def _significant_lines(text):
    return [" ".join(line.split()) for line in text.splitlines() if line.strip("─ ") and FIRST_USE not in line]


def _pattern_of(text, varying):
    def widen(found):
        # Midnight on a page is the bound of a unit or a range, not a reading of the clock.
        is_fixed = found.lastgroup is None or " 00:00" in found[0]
        return re.escape(found[0]) if is_fixed else varying[found.lastgroup]

    values = "|".join(f"(?P<{name}>{pattern})" for name, pattern in varying.items())
    return re.sub(f"{values}|.", widen, text)
