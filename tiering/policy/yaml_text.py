"""Read YAML with libyaml where PyYAML has it: a tenth of the time, for a file that every task and command reads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import yaml

from tiering.errors import PolicyError

_Fast: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


def read_yaml(text: str, check: Callable[[yaml.Node | None], None] = lambda root: None) -> Any:
    """Return what a document says, in plain types; `check` may refuse its nodes first.

    Raises:
        yaml.YAMLError, ValueError: it cannot be read.
    """
    try:
        return _read(_Fast(text), check)
    except yaml.YAMLError:
        return _read(yaml.SafeLoader(text), check)  # it tells more exactly what is wrong, and where


def read_section(text: str, file: str, section: str) -> object:
    """Return what a policy file says under a key, None if it has no such key; PolicyError where it is no YAML."""
    try:
        document = read_yaml(text)
    except yaml.YAMLError as exc:
        raise refuse(file, section, f"no YAML: {' '.join(str(exc).split())}") from None
    return document.get(section) if isinstance(document, dict) else None


def refuse(file: str, at: str, rule: str, hint: str = "") -> PolicyError:
    """Make the refusal of a policy file: which key breaks which rule, and what to write instead."""
    return PolicyError("check policies", f"{file}: {at}", rule, hint)


def _read(loader: Any, check: Callable[[yaml.Node | None], None]) -> Any:
    try:
        root = loader.get_single_node()
        check(root)
        return None if root is None else loader.construct_document(root)
    finally:
        loader.dispose()
