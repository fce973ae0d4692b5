"""Parse the `disaster_recovery:` section of the policy file: the RTO and RPO of each recovery tier."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import timedelta

from tiering.model.recovery import Component, Incident, Objective, Objectives, Recovery
from tiering.policy.yaml_text import read_section, refuse

SECTION = "disaster_recovery"
KEYS = ("tiers", "incidents", "detection", "probe")
_LENGTH = re.compile(r"(\d{1,6}) ?(s|min|h|d)")
_SECONDS = {"s": 1, "min": 60, "h": 3600, "d": 86400}


def parse_objectives(text: str, file: str) -> Objectives:
    """Read and check `disaster_recovery:` of a policy file.

    Raises:
        PolicyError: it is not there, or breaks a rule; with file, key and remedy.
    """
    return read_objectives(read_section(text, file, SECTION), file)


def read_objectives(body: object, file: str) -> Objectives:
    """Check what stands under `disaster_recovery:`.

    Raises:
        PolicyError: a rule is broken; with file, key and remedy.
    """
    if not isinstance(body, dict):
        raise refuse(file, SECTION, "missing: a drill is judged by it", "Copy it from deployments/policies.yaml.")
    for key in body:
        if key not in KEYS:
            raise refuse(file, f"{SECTION}.{key}", "unknown key", f"Known: {', '.join(KEYS)}.")
    tiers = body.get("tiers")
    if not isinstance(tiers, dict) or sorted(tiers, key=str) != list(range(1, len(tiers) + 1)) or not tiers:
        raise refuse(file, f"{SECTION}.tiers", "must be numbered from 1", "1 is the first to come back.")
    objectives = tuple(_objective(file, number, tiers[number]) for number in sorted(tiers))
    _check_tiers(file, objectives)
    return Objectives(
        tiers=objectives,
        recoveries=_recoveries(file, body.get("incidents")),
        detection=_length(file, f"{SECTION}.detection", body.get("detection", "60s")),
        probe=_length(file, f"{SECTION}.probe", body.get("probe", "1s")),
    )


def _objective(file: str, number: int, body: object) -> Objective:
    at = f"{SECTION}.tiers.{number}"
    if not isinstance(body, dict) or set(body) != {"components", "rto", "rpo"}:
        raise refuse(file, at, "must have exactly components, rto and rpo")
    names = body["components"]
    if not isinstance(names, list) or not names:
        raise refuse(file, f"{at}.components", "must be a list of components")
    for name in names:
        if name not in list(Component):
            raise refuse(
                file, f"{at}.components", f"unknown component {name!r}", f"Known: {', '.join(map(str, Component))}."
            )
    rto, rpo = (_length(file, f"{at}.{key}", body[key]) for key in ("rto", "rpo"))
    return Objective(number, tuple(Component(name) for name in names), rto, rpo)


def _check_tiers(file: str, objectives: Sequence[Objective]) -> None:
    named = [component for objective in objectives for component in objective.components]
    for component in Component:
        if named.count(component) != 1:
            problem = "in no tier" if component not in named else "in two tiers"
            raise refuse(file, f"{SECTION}.tiers", f"{component} is {problem}", "Every component is in one.")
    for one, other in zip(objectives, objectives[1:], strict=False):
        if one.rto > other.rto or one.rpo > other.rpo:
            raise refuse(file, f"{SECTION}.tiers.{other.tier}", f"promises more than tier {one.tier}")


def _recoveries(file: str, body: object) -> dict[Incident, Recovery]:
    at = f"{SECTION}.incidents"
    if not isinstance(body, dict) or {str(key) for key in body} != {str(incident) for incident in Incident}:
        raise refuse(file, at, f"must say full or partial for each of {', '.join(Incident)}")
    for name, kind in body.items():
        if kind not in list(Recovery):
            raise refuse(file, f"{at}.{name}", f"unknown recovery {kind!r}", "Known: full, partial.")
    return {Incident(name): Recovery(kind) for name, kind in body.items()}


def _length(file: str, at: str, value: object) -> timedelta:
    match = _LENGTH.fullmatch(value) if isinstance(value, str) else None
    if match is None or int(match[1]) == 0:
        raise refuse(file, at, f"{value!r} is no length of time", "Write a number and s, min, h or d: 15min.")
    return timedelta(seconds=int(match[1]) * _SECONDS[match[2]])
