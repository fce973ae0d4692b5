"""Format Prefect deployments as the text of a prefect.yaml that is easy to read and edit. No file is written here."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import yaml

from deployments.edits import CHECKSUMS, Checksums, Entry

HEADER = """\
# Generated from the policy file by `tiering schedules export`. In the repository, `make docs` generates it again.
# To change a schedule, use `schedules:` in the policy file (docs/reference/policies.md). You can also edit this file:
# `tiering up` lays your changes over what the policy gives, and lists them. `prefect deploy --all` applies it as it is.
"""
FOOTER = "# Checksums of the generated values, by which your edits are recognised. Leave them as they are.\n"
ANCHORS = {"work_pool": "work_pool", "concurrency_limit": "one_at_a_time"}
"""The YAML anchor name for each key whose most common value is shared between deployments."""


class _Dumper(yaml.SafeDumper):
    def ignore_aliases(self, data: Any) -> bool:
        return True


def render(document: Entry, checksums: Checksums) -> str:
    """Format a prefect.yaml as text, with one line for each key of a deployment and one line for each schedule."""
    entries = document["deployments"]
    anchored = {}
    for key in ANCHORS:
        if values := [entry[key] for entry in entries if isinstance(entry.get(key), dict) and entry[key]]:
            anchored[key] = max(values, key=values.count)
    parts = [HEADER + _block_yaml({key: value for key, value in document.items() if key != "deployments"})]
    if anchored:
        anchors = (f"  {ANCHORS[key]}: &{ANCHORS[key]}\n{_block_yaml(value, 4)}" for key, value in anchored.items())
        parts.append("definitions:\n" + "".join(anchors))
    body = "\n".join("  - " + "    ".join(_entry_lines(entry, anchored)) for entry in entries)
    parts += [f"deployments:\n{body}" if entries else "deployments: []\n", FOOTER + _block_yaml({CHECKSUMS: checksums})]
    return "\n".join(parts)


def _entry_lines(entry: Entry, anchored: Entry) -> Iterator[str]:
    for key, value in entry.items():
        if key in anchored and value == anchored[key]:
            yield f"{key}: *{ANCHORS[key]}\n"
        elif key == "schedules" and value:
            yield "schedules:\n"
            yield from (f"  - {_inline_yaml(schedule)}\n" for schedule in value)
        elif isinstance(value, str) and value.isprintable():
            yield _block_yaml({key: value})
        else:
            yield f"{_inline_yaml(key)}: {_inline_yaml(value)}\n"


def _block_yaml(value: object, indent: int = 0) -> str:
    text = yaml.dump(value, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=math.inf)
    return "".join(f"{' ' * indent}{line}\n" for line in text.removesuffix("\n").split("\n"))


def _inline_yaml(value: object) -> str:
    """Write a value in YAML's flow style, on one line."""
    text = yaml.dump(
        [value], Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=math.inf, default_flow_style=True
    )
    return text.strip()[1:-1]


def _represent_text(dumper: yaml.SafeDumper, text: str) -> yaml.ScalarNode:
    """Represent a string in YAML, with double quotes for cron expressions and for text with line breaks.

    Line breaks are then written as escapes, which indentation cannot change.
    """
    return dumper.represent_scalar(
        "tag:yaml.org,2002:str", text, '"' if "*" in text or not text.isprintable() else None
    )


_Dumper.add_representer(str, _represent_text)
