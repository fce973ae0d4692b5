"""Helpers for parsing the policy file: YAML loading, and value checks whose errors name the file and the key."""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Collection
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import yaml

from tiering.errors import PolicyError
from tiering.model import Span
from tiering.policy.spans import parse_span

_FastLoader: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
"""The libyaml loader, if available. It is ten times as fast, and every task and command reads the policy."""

_DURATION = re.compile(r"(\d{1,6}) ?(s|min|h|d)")
_SECONDS = {"s": 1, "min": 60, "h": 3600, "d": 86400}


@dataclass(frozen=True)
class PolicyKey:
    """The position of a value in the policy file, with methods that validate the value or raise PolicyError.

    `at / "name"` returns the position of a nested key.
    """

    file: str
    path: str = ""

    def __truediv__(self, name: object) -> PolicyKey:
        return PolicyKey(self.file, f"{self.path}.{name}" if self.path else str(name))

    def error(self, cause: str, hint: str = "") -> PolicyError:
        """Build the error for an invalid value at this key."""
        return PolicyError("check policies", f"{self.file}: {self.path or 'document'}", cause, hint)

    def read_mapping(self, value: object, choices: Collection[str], hint: str = "") -> dict[str, object]:
        """Return `value` if it is a mapping whose keys are all in `choices`. Otherwise raise PolicyError."""
        if not isinstance(value, dict):
            raise self.error(f"the value must be a mapping with the keys {', '.join(choices)}", hint)
        for name in value:
            if name not in choices:
                raise (self / name).error("this is an unknown key", suggest_name(name, choices))
        return value

    def read_choice(self, value: object, choices: Collection[str], noun: str) -> str:
        """Return `value` if it is one of `choices`. Otherwise raise a PolicyError that suggests the closest choice."""
        if not isinstance(value, str) or value not in choices:
            raise self.error(f"the key has the unknown {noun} {value!r}", suggest_name(value, choices))
        return value

    def read_number(self, value: object, is_valid: Callable[[float], bool], noun: str, hint: str) -> float:
        """Return `value` as a float if it is a number that `is_valid` accepts. Otherwise, also for a boolean, raise
        PolicyError.
        """
        if isinstance(value, bool) or not isinstance(value, int | float) or not is_valid(value):
            raise self.error(f"{value!r} is not a valid {noun}", hint)
        return float(value)

    def read_span(self, value: object) -> Span:
        """Parse a calendar length such as `7d` or `6mo`, or raise PolicyError."""
        if not isinstance(value, str):
            raise self.error(f"{value!r} is not a length of time", "Write a number and a unit, for example 7d.")
        try:
            return parse_span(value)
        except PolicyError as exc:
            raise self.error(f"{exc.subject}: {exc.cause}", exc.hint) from None

    def read_duration(self, value: object, units: Collection[str] = tuple(_SECONDS)) -> timedelta:
        """Parse a positive duration such as `30s` or `15min`, or raise PolicyError."""
        match = _DURATION.fullmatch(value) if isinstance(value, str) else None
        if match is None or int(match[1]) == 0 or match[2] not in units:
            hint = f"Write a number and a unit ({', '.join(units)}), for example 15min."
            raise self.error(f"{value!r} is not a duration", hint)
        return timedelta(seconds=int(match[1]) * _SECONDS[match[2]])


def suggest_name(value: object, choices: Collection[str]) -> str:
    """Return the hint for a misspelt name: "Did you mean …?" with the closest choice, or else a list of all choices."""
    matches = difflib.get_close_matches(str(value), [str(name) for name in choices], n=1, cutoff=0.5)
    return f"Did you mean {matches[0]!r}?" if matches else f"Use one of: {', '.join(choices)}."


def read_sections(text: str, at: PolicyKey) -> dict[str, object]:
    """Return the top-level keys of a policy file without validating them. Invalid YAML is reported at `at`."""
    try:
        document = read_yaml(text)
    except yaml.YAMLError as exc:
        raise at.error(f"the file is not YAML: {' '.join(str(exc).split())}") from None
    return document if isinstance(document, dict) else {}


def read_yaml(text: str, check: Callable[[yaml.Node | None], None] = lambda root: None) -> Any:
    """Load a YAML document as plain Python values. `check` sees the node tree first and may raise.

    Raises:
        yaml.YAMLError, ValueError: the text is not valid YAML.
    """
    try:
        return _load_document(_FastLoader(text), check)
    except yaml.YAMLError:
        return _load_document(yaml.SafeLoader(text), check)  # its errors are more precise


def _load_document(loader: Any, check: Callable[[yaml.Node | None], None]) -> Any:
    try:
        root = loader.get_single_node()
        check(root)
        return None if root is None else loader.construct_document(root)
    finally:
        loader.dispose()
