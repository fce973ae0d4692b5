"""Generate the lists in docs/reference/settings.md from the descriptions of the fields. Run it with `make docs`.

In the page, `<!-- settings: monitor_* traces -->` selects fields by name. The text up to `<!-- end -->` is replaced.
"""

from __future__ import annotations

import fnmatch
import re
from pathlib import Path

from tiering.settings import ServerSettings, Settings

PAGE = Path(__file__).parents[2] / "docs/reference/settings.md"
FIELDS = {
    name: field
    for name, field in (Settings.model_fields | ServerSettings.model_fields).items()
    if not field.validation_alias
}


def render() -> str:
    """Return the text of the page, with its lists filled in."""
    return re.sub(r"(?s)(<!-- settings: (.+?) -->).*?(<!-- end -->)", _fill_list, PAGE.read_text(encoding="utf-8"))


def _fill_list(match: re.Match[str]) -> str:
    start, patterns, end = match.groups()
    names = [name for pattern in patterns.split() for name in fnmatch.filter(FIELDS, pattern)]
    return "\n\n".join([start, *map(_describe, names), end])


def _describe(name: str) -> str:
    field = FIELDS[name]
    assert field.description, f"{name} has no description"
    text = re.sub(r"docs/(\S+/(\S+)\.md(?:#[\w-]+)?)", r"[\2](../\1)", field.description).replace(". ", ".\n")
    parts = [f"### `TIERING_{name.upper()}`", text]
    if field.is_required() and "required" not in text:
        parts.append("This setting is required.")
    elif isinstance(field.default, bool):
        parts.append(f"Default: `{str(field.default).lower()}`")
    elif field.default is not None and str(field.default):
        parts.append(f"Default: `{field.default}`")
    return "\n\n".join(parts)


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
