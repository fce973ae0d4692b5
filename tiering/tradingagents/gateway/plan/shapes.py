"""Describe a MongoDB command for the gateway's log, with each of the application's values replaced by `?`."""

from __future__ import annotations

from itertools import islice
from typing import Any

from tiering.model.text import one_line
from tiering.tradingagents.gateway.plan.commands import NEUTRAL_OPTIONS
from tiering.tradingagents.gateway.plan.stubs import Document

_DEPTH_MAX = 6
_ITEMS_MAX = 8
_LENGTH_MAX = 400


def shape_of(command: Document) -> str:
    """Return a command's name, fields and operators, such as `find {filter: {symbol: ?}}`."""
    name = next(iter(command), "an ambiguous command")
    options = {key: value for key, value in command.items() if key != name and key not in NEUTRAL_OPTIONS}
    return one_line(f"{name} {_shape_of_value(options, _DEPTH_MAX)}"[:_LENGTH_MAX])


def _shape_of_value(value: Any, depth: int) -> str:
    if depth and isinstance(value, dict):
        fields = (f"{name}: {_shape_of_value(item, depth - 1)}" for name, item in islice(value.items(), _ITEMS_MAX))
        return "{" + ", ".join(fields) + "}"
    if depth and isinstance(value, list):
        return "[" + ", ".join(dict.fromkeys(_shape_of_value(item, depth - 1) for item in value[:_ITEMS_MAX])) + "]"
    return "?"
