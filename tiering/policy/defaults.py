"""Parse the policy key `defaults`, which selects the default settings of a release, as in `defaults: 0.9`.

A better default would change what existing policies do, so it applies only to a policy that asks for it. To add one,
give `Defaults` a field with the released behavior, and list the new value in `RELEASES` and its own key in `_READERS`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from tiering.model.defaults import AgeFrom, Defaults, QueryEngine
from tiering.policy.reader import PolicyKey

KEY = "defaults"
AGE_FROM = "age_from"

RELEASES = {
    "0.9": Defaults(
        age_from=AgeFrom.CALENDAR,
        query_engine=QueryEngine.AUTO,
        strict_exit_codes=True,
        automatic_setup=True,
        separate_holds=True,
        strict_inputs=True,
    )
}
"""The defaults that each value of the key selects, oldest first. A released entry never changes."""

LATEST = list(RELEASES)[-1]


def read_age_from(value: object, at: PolicyKey) -> AgeFrom:
    """Parse the key `age_from` of the policy file, of a data class or of a dataset."""
    return AgeFrom(at.read_choice(value, [*AgeFrom], "value"))


def _read_query_engine(value: object, at: PolicyKey) -> QueryEngine:
    return QueryEngine(at.read_choice(value, [*QueryEngine], "engine"))


def _read_switch(value: object, at: PolicyKey) -> bool:
    if not isinstance(value, bool):
        raise at.error(f"{value!r} is neither true nor false", "Write true or false.")
    return value


_READERS: dict[str, Callable[[object, PolicyKey], Any]] = {
    AGE_FROM: read_age_from,
    "query_engine": _read_query_engine,
    "strict_exit_codes": _read_switch,
    "automatic_setup": _read_switch,
    "separate_holds": _read_switch,
    "strict_inputs": _read_switch,
}
"""The top-level keys that override one default each. They are named after the fields of `Defaults`."""

KEYS = (KEY, *_READERS)


def read_defaults(settings: Mapping[str, object], at: PolicyKey) -> Defaults:
    """Parse the top-level `KEYS` that a policy file has. The value of `defaults` must be the text as written."""
    defaults = Defaults()
    if KEY in settings:
        release = settings[KEY]
        if not isinstance(release, str) or release not in RELEASES:
            raise (at / KEY).error(
                f"this version of Tiering does not know the defaults of release {release!r}",
                f"Write `{KEY}: {LATEST}`. If the file was written for a newer release, upgrade Tiering instead.",
            )
        defaults = RELEASES[release]
    overrides = {name: read(settings[name], at / name) for name, read in _READERS.items() if name in settings}
    return replace(defaults, **overrides)
