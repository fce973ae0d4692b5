"""Read a policy file with the top-level keys of release 0.9.0, which chose between an old and a safe behavior."""

from __future__ import annotations

from typing import Any

_DEFAULTS = "defaults"
_ACCEPTED_VALUES: dict[str, tuple[object, ...]] = {
    _DEFAULTS: (0.9, "0.9"),
    "query_engine": ("auto", "duckdb", "postgres"),
    "strict_exit_codes": (True, False),
    "automatic_setup": (True, False),
    "separate_holds": (True, False),
    "strict_inputs": (True, False),
}
"""A key with any other value is not retired. For example, a data class may be named `defaults`."""

RETIRED_DEPLOYMENTS = ("update/on-demand",)
"""A line under `schedules:` that switches one of these off is harmless. One that schedules it cannot be obeyed."""


def convert_retired_keys(document: dict[Any, Any]) -> dict[Any, Any]:
    """Return a policy document without its retired keys. `defaults: 0.9` still counts as a choice of calendar ages."""
    retired_keys = advise_on_retired_keys(document)
    converted = {key: value for key, value in document.items() if key not in retired_keys}
    if _DEFAULTS in retired_keys:
        converted.setdefault("age_from", "calendar")
    return converted


def advise_on_retired_keys(document: dict[Any, Any]) -> dict[str, str]:
    """Return each retired key of a policy document, and what to do with its line."""
    advice = {}
    for key, values in _ACCEPTED_VALUES.items():
        if document.get(key) in values:
            advice[key] = "Remove the line."
    if _DEFAULTS in advice and "age_from" not in document:
        advice[_DEFAULTS] = "Replace the line with `age_from: calendar`, which is all that it still means."
    if "query_engine" in advice and document["query_engine"] != "auto":
        advice["query_engine"] += f" To keep that engine, pass `--engine {document['query_engine']}` to each query."
    return advice


def convert_late(value: object) -> object:
    """Return the present name of a collection's `late`. `complete` allowed old documents, and guessed at conflicts."""
    return "accept" if value == "complete" else value
