"""Parse the `disaster_recovery:` section of the policy file: the RTO and RPO of each recovery tier."""

from __future__ import annotations

from collections.abc import Sequence

from tiering.model.recovery import Component, Incident, Objective, Objectives, Recovery
from tiering.policy.reader import Key, read_sections

SECTION = "disaster_recovery"
KEYS = ("tiers", "incidents", "detection", "probe")


def parse_objectives(text: str, file: str) -> Objectives:
    """Read the section from the text of a policy file. Raises PolicyError if it is missing or invalid."""
    at = Key(file, SECTION)
    return read_objectives(read_sections(text, at).get(SECTION), at)


def read_objectives(body: object, at: Key) -> Objectives:
    """Validate the section's value."""
    if not isinstance(body, dict):
        raise at.error("missing: drills are evaluated against it", "Copy it from deployments/policies.yaml.")
    tiers = at.mapping(body, KEYS).get("tiers")
    if not isinstance(tiers, dict) or sorted(tiers, key=str) != list(range(1, len(tiers) + 1)) or not tiers:
        raise (at / "tiers").error("must be numbered from 1", "Tier 1 is recovered first.")
    objectives = tuple(_objective(number, tiers[number], at / "tiers" / number) for number in sorted(tiers))
    _check_tiers(objectives, at / "tiers")
    return Objectives(
        tiers=objectives,
        recoveries=_recoveries(body.get("incidents"), at / "incidents"),
        detection=(at / "detection").duration(body.get("detection", "60s")),
        probe=(at / "probe").duration(body.get("probe", "1s")),
    )


def _objective(number: int, body: object, at: Key) -> Objective:
    if not isinstance(body, dict) or set(body) != {"components", "rto", "rpo"}:
        raise at.error("must have exactly components, rto and rpo")
    names = body["components"]
    if not isinstance(names, list) or not names:
        raise (at / "components").error("must be a list of components")
    components = tuple(Component((at / "components").one_of(name, list(Component), "component")) for name in names)
    return Objective(number, components, (at / "rto").duration(body["rto"]), (at / "rpo").duration(body["rpo"]))


def _check_tiers(objectives: Sequence[Objective], at: Key) -> None:
    named = [component for objective in objectives for component in objective.components]
    for component in Component:
        if named.count(component) != 1:
            problem = "in no tier" if component not in named else "in two tiers"
            raise at.error(f"{component} is {problem}", "Put every component in exactly one tier.")
    for one, other in zip(objectives, objectives[1:], strict=False):
        if one.rto > other.rto or one.rpo > other.rpo:
            raise (at / other.tier).error(f"has a shorter RTO or RPO than tier {one.tier}")


def _recoveries(body: object, at: Key) -> dict[Incident, Recovery]:
    if not isinstance(body, dict) or {str(key) for key in body} != {str(incident) for incident in Incident}:
        raise at.error(f"must specify full or partial for each of {', '.join(Incident)}")
    return {Incident(key): Recovery((at / key).one_of(kind, list(Recovery), "recovery")) for key, kind in body.items()}
