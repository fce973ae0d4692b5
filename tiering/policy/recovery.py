"""Parse the `disaster_recovery:` section of the policy file: the components, RTO and RPO of each recovery tier."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache, lru_cache

from tiering.model.backup import IDLE_UPLOAD_SECONDS_MAX, StoreName
from tiering.model.recovery import Component, Incident, Objective, Objectives, Probe, Recovery
from tiering.policy import backups
from tiering.policy.probes import BUILT_IN_PROBES, CONFIG, FILES, LAKE, MONGO, read_components
from tiering.policy.reader import PolicyKey, read_sections, read_yaml
from tiering.policy.usage import hot_store
from tiering.upgrade.readers import released_components

SECTION = "disaster_recovery"
KEYS = ("tiers", "components", "incidents", "detection", "probe", "platform_rpo")
_RPO_MARGIN_SECONDS = 20.0  # for a slow upload and its retries
RECOVERIES = {
    Incident.COMPLETE_OUTAGE: Recovery.FULL,
    Incident.DATA_CORRUPTION: Recovery.FULL,
    Incident.PARTIAL_OUTAGE: Recovery.PARTIAL,
    Incident.PERFORMANCE_DEGRADATION: Recovery.PARTIAL,
}
"""The default kind of recovery for each kind of incident. The `incidents` key can override it."""


def parse_objectives(text: str, file: str) -> Objectives:
    """Parse the `disaster_recovery` section of a policy file. Raises PolicyError if it is missing or invalid."""
    if objectives := find_objectives(text, file):
        return objectives
    hint = "Add the section, with the RTO and RPO of each recovery group. See docs/reference/policies.md."
    raise PolicyKey(file, SECTION).error(
        "this section is missing, and recovery drills need the objectives that it defines", hint
    )


def find_objectives(text: str, file: str) -> Objectives | None:
    """Parse the `disaster_recovery` section of a policy file, or return None if it is absent.

    Stores that the policy does not use are removed from each probe's requirements.

    Raises:
        PolicyError: the section is invalid.
    """
    at = PolicyKey(file, SECTION)
    sections = read_sections(text, at)
    if SECTION not in sections:
        return None
    objectives = read_objectives(sections[SECTION], at)
    datasets = sections.get("datasets")
    strategy = sections.get(backups.SECTION)
    bodies = datasets.items() if isinstance(datasets, dict) else ()
    documents = [name for name, body in bodies if hot_store(body) == MONGO]
    unused_stores = {store for store in (FILES, CONFIG) if not isinstance(strategy, dict) or store not in strategy}
    tiers = []
    for tier in objectives.tiers:
        probes = (_adapt_probe(probe, unused_stores, documents) for probe in tier.probes)
        tiers.append(replace(tier, probes=tuple(filter(None, probes))))
    return replace(objectives, tiers=tuple(tiers))


@lru_cache(maxsize=1)
def read_idle_upload_seconds(text: str) -> float:
    """Return how many seconds the WAL and oplog archivers may delay an upload while idle, given the policy's strictest
    RPO.
    """
    objectives = find_objectives(text, "the policy file")
    if objectives is None:
        return IDLE_UPLOAD_SECONDS_MAX
    return min(IDLE_UPLOAD_SECONDS_MAX, max(0.0, objectives.tiers[0].rpo.total_seconds() - _RPO_MARGIN_SECONDS))


def _adapt_probe(probe: Probe, unused_stores: set[StoreName], documents: Sequence[str]) -> Probe | None:
    """Adjust which stores must be restored for a recovery check, according to the stores that the policy uses.

    Return None if no store remains, so that the check has nothing to test.
    """
    stores = probe.stores - unused_stores
    if probe.component == Component.BATCH_JOBS and not documents:
        stores -= {MONGO}
    if probe.query and probe.query.store is LAKE and set(re.findall(r"\w+", probe.query.text.lower())) & {*documents}:
        stores |= {MONGO}  # for the hot and warm rows of the datasets that it names
    return replace(probe, stores=stores) if stores else None


def read_objectives(body: object, at: PolicyKey) -> Objectives:
    """Parse and validate the value of the `disaster_recovery` section."""
    fields = at.read_mapping(body, KEYS)
    tiers = fields.get("tiers")
    if not isinstance(tiers, dict) or not tiers or set(tiers) != set(range(1, len(tiers) + 1)):
        raise (at / "tiers").error(
            "the recovery groups must be numbered from 1, without gaps",
            "Use the keys 1, 2, 3 and so on. Group 1 is recovered first.",
        )
    own_components = read_components(fields.get("components") or {}, at / "components")
    components = {}
    for component in Component:
        components[str(component)] = tuple(probe for probe in BUILT_IN_PROBES if probe.component == component)
    components |= own_components
    objectives = tuple(
        _read_objective(number, tiers[number], components, at / "tiers" / number) for number in sorted(tiers)
    )
    _check_tiers(objectives, at / "tiers")
    used_names = {name for tier in objectives for name in tier.components}
    return Objectives(
        tiers=objectives,
        recoveries=RECOVERIES | _read_recoveries(fields.get("incidents") or {}, at / "incidents"),
        detection=(at / "detection").read_duration(fields.get("detection", "60s")),
        probe=(at / "probe").read_duration(fields.get("probe", "1s")),
        unused=tuple(name for name in own_components if name not in used_names),
        platform_rpo=(at / "platform_rpo").read_duration(fields["platform_rpo"]) if "platform_rpo" in fields else None,
    )


def _read_objective(number: int, body: object, components: Mapping[str, tuple[Probe, ...]], at: PolicyKey) -> Objective:
    if not isinstance(body, dict) or set(body) != {"components", "rto", "rpo"}:
        raise at.error("a recovery group must have exactly the keys components, rto and rpo")
    names = body["components"]
    if not isinstance(names, list) or not names:
        raise (at / "components").error("the value must be a list of components")
    probes = tuple(probe for name in names for probe in _probes_of(name, components, at / "components"))
    rto = (at / "rto").read_duration(body["rto"])
    rpo = (at / "rpo").read_duration(body["rpo"])
    return Objective(number, tuple(names), rto, rpo, probes)


def _probes_of(name: object, components: Mapping[str, tuple[Probe, ...]], at: PolicyKey) -> tuple[Probe, ...]:
    if isinstance(name, str) and (probes := components.get(name) or _default_components().get(name)):
        return probes
    hint = f"Define the component under {SECTION}.components, or use one of {', '.join(components)}."
    raise at.error(f"the list contains the unknown component {name!r}", hint)


@cache
def _default_components() -> Mapping[str, tuple[Probe, ...]]:
    return read_components(read_yaml(released_components.COMPONENTS), PolicyKey(released_components.__name__))


def _check_tiers(objectives: Sequence[Objective], at: PolicyKey) -> None:
    components = [component for objective in objectives for component in objective.components]
    for component in components:
        if components.count(component) > 1:
            raise at.error(
                f"the component {component} is listed more than once in the recovery groups",
                "List each component only once.",
            )
    for tier, next_tier in zip(objectives, objectives[1:], strict=False):
        if tier.rto > next_tier.rto or tier.rpo > next_tier.rpo:
            raise (at / next_tier.tier).error(
                f"this recovery group has a shorter RTO or RPO than group {tier.tier}, which is recovered before "
                "it. Put the strictest objectives first"
            )


def _read_recoveries(body: object, at: PolicyKey) -> dict[Incident, Recovery]:
    kinds = at.read_mapping(body, [str(incident) for incident in Incident])
    return {
        Incident(key): Recovery((at / key).read_choice(kind, list(Recovery), "recovery")) for key, kind in kinds.items()
    }
