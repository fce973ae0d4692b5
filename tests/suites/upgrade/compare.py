"""Compare an interface with a record. Additions are allowed; removals and changes are not.

    python tests/suites/upgrade/compare.py RECORD OFFERED     takes two outputs of offered.py and prints what is missing

A new parameter, option or setting must be optional, because existing callers do not pass it.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

USERS = {
    "access": "applications that import tiering.access",
    "commands": "scripts and scheduled jobs that run `tiering`",
    "deployments": "`prefect deployment run`, automations, and schedules changed in the UI",
    "errors": "applications that catch or pickle the errors of `tiering.errors`",
    "exit codes": "scripts that check the exit code of `tiering`, or read its --json",
    "extras": "`pip install` lines and requirements files",
    "flows": "custom deployments, and code that calls a flow",
    "make": "developers and CI jobs that have a checkout",
    "metrics": "dashboards and alerts",
    "modules": "programs that import these public modules",
    "monitoring": "dashboards, alert routing and silences",
    "policies": "users' policy files",
    "settings": "environments, `.env` files and programs that build Settings",
}


def gone(record: dict[str, Any], offered: dict[str, Any]) -> Iterator[str]:
    """Report each entry of a record that was removed or changed, and who depends on it."""
    for section, recorded in record.items():
        users = USERS.get(section, "external programs")
        for problem in lost(recorded, offered.get(section), section):
            yield f"{problem}. Used by {users}."


def lost(recorded: Any, today: Any, place: str) -> Iterator[str]:
    if today is None and isinstance(recorded, dict | list):
        yield f"{place}: gone"
    elif isinstance(recorded, dict) and isinstance(today, dict):
        yield from lost_keys(recorded, today, place)
    elif isinstance(recorded, list) and isinstance(today, list):
        yield from lost_items(recorded, today, place)
    elif is_signature(recorded) and is_signature(today):
        yield from (f"{place}: {problem}" for problem in lost_parameters(recorded, today))
    elif recorded != today:
        yield f"{place}: is {today!r}, was {recorded!r}"


def lost_keys(recorded: dict[str, Any], today: dict[str, Any], place: str) -> Iterator[str]:
    for key, value in recorded.items():
        if key == "required":
            continue  # a required value may become optional and gain a default
        if key == "default" and today.get("required"):
            yield f"{place}: must be given, was {value!r} by default"
        elif key not in today:
            yield f"{place} / {key}: gone"
        else:
            yield from lost(value, today[key], f"{place} / {key}")
    if not recorded.get("flag") and today.get("flag"):
        yield f"{place}: takes no value any more"
    for key, value in today.items():
        if key not in recorded and isinstance(value, dict) and value.get("required"):
            yield f"{place} / {key}: is new and must be given; older callers do not know it"


def lost_items(recorded: list[Any], today: list[Any], place: str) -> Iterator[str]:
    """Compare plain items by membership, and a command's positional arguments by position."""
    if not any(isinstance(item, dict) for item in (*recorded, *today)):
        yield from (f"{place} / {item}: gone" for item in recorded if item not in today)
        return
    for number, item in enumerate(recorded, 1):
        facts = {key: value for key, value in item.items() if key != "name"}
        yield from lost(
            facts, today[number - 1] if number <= len(today) else None, f"{place} {number} ({item['name']})"
        )
    for item in today[len(recorded) :]:
        if item.get("required"):
            yield f"{place}: {item['name']} is new and must be given"


def is_signature(value: Any) -> bool:
    return isinstance(value, str) and value.removeprefix("async ").startswith("(")


@dataclass(frozen=True)
class Parameters:
    """The positional and keyword-only parameters of a signature, and their defaults as source text."""

    positional: Sequence[str]
    named: Sequence[str]
    defaults: dict[str, str]
    rest: Sequence[str]


def read_signature(text: str) -> Parameters:
    function = ast.parse(f"def f{text.removeprefix('async ')}: ...").body[0]
    assert isinstance(function, ast.FunctionDef)
    taken = function.args
    positional = [argument.arg for argument in (*taken.posonlyargs, *taken.args)]
    named = [argument.arg for argument in taken.kwonlyargs]
    late = positional[len(positional) - len(taken.defaults) :]
    defaults = {name: ast.unparse(value) for name, value in zip(late, taken.defaults, strict=True)}
    defaults |= {name: ast.unparse(v) for name, v in zip(named, taken.kw_defaults, strict=True) if v is not None}
    rest = [f"{stars}rest" for stars, argument in (("*", taken.vararg), ("**", taken.kwarg)) if argument]
    return Parameters(positional, named, defaults, rest)


def lost_parameters(recorded: str, today: str) -> Iterator[str]:
    """Report the differences between two signatures that would break a caller."""
    if recorded.startswith("async ") != today.startswith("async "):
        yield f"is {'' if today.startswith('async ') else 'no longer '}async"
    before = read_signature(recorded)
    now = read_signature(today)
    known = {*now.positional, *now.named}
    for name in (*before.positional, *before.named):
        if name not in known:
            yield f"parameter {name} is gone"
        elif name in before.defaults and now.defaults.get(name) != before.defaults[name]:
            yield f"parameter {name} is {now.defaults.get(name, 'required')}, was {before.defaults[name]} by default"
    order = [name for name in before.positional if name in known]
    if list(now.positional[: len(order)]) != order:
        yield f"takes {', '.join(now.positional) or 'nothing'} by position, took {', '.join(before.positional)}"
    yield from (f"takes no {rest} any more" for rest in before.rest if rest not in now.rest)
    for name in sorted(known - {*before.positional, *before.named} - now.defaults.keys()):
        yield f"parameter {name} is new and must be given"


if __name__ == "__main__":
    one, other = (yaml.safe_load(Path(name).read_text(encoding="utf-8")) for name in sys.argv[1:3])
    problems = list(gone(one, other))
    sys.stdout.write("".join(f"{problem}\n" for problem in problems))
    sys.exit(3 if problems else 0)
