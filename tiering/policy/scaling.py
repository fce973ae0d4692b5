"""Read the policy file's `auto_scaling:`. It is optional: without it nothing scales by itself."""

from __future__ import annotations

from dataclasses import replace

import yaml

from tiering.errors import PolicyError
from tiering.model.scaling import Scaled, ScalingPolicy
from tiering.policy.yaml_text import read_yaml

SECTION = "auto_scaling"
DEFAULTS = {
    Scaled.REDIS: ScalingPolicy(scale_out=0.8, scale_in=0.3, nodes_min=3, nodes_max=12),
    Scaled.POSTGRESQL: ScalingPolicy(scale_out=0.7, scale_in=0.2, nodes_min=1, nodes_max=5),
}
LEAST = {Scaled.REDIS: 3, Scaled.POSTGRESQL: 1}
"""Of fewer Redis masters none could be elected when one dies."""

NODES_MAX = 1000
KEYS = {"scale_out": "scale_out", "scale_in": "scale_in", "min_nodes": "nodes_min", "max_nodes": "nodes_max"}
"""As the file has it → as the policy has it."""


def parse_scaling(text: str, file: str) -> dict[Scaled, ScalingPolicy]:
    """Read and check `auto_scaling:` of a policy file; what is not named there does not scale by itself.

    Raises:
        PolicyError: it breaks a rule; with file, key and remedy.
    """
    try:
        document = read_yaml(text)
    except yaml.YAMLError as exc:
        raise _refuse(file, "", f"no YAML: {' '.join(str(exc).split())}") from None
    is_there = isinstance(document, dict) and SECTION in document
    return read_scaling(document[SECTION], file) if is_there else {}


def read_scaling(body: object, file: str) -> dict[Scaled, ScalingPolicy]:
    """Check what stands under `auto_scaling:`.

    Raises:
        PolicyError: a rule is broken; with file, key and remedy.
    """
    if not isinstance(body, dict):
        raise _refuse(file, "", f"must be a mapping with the keys {', '.join(Scaled)}")
    for name in body:
        if name not in list(Scaled):
            raise _refuse(file, f".{name}", "unknown key", f"Known: {', '.join(Scaled)}.")
    return {Scaled(name): _read_one(Scaled(name), one, file) for name, one in body.items()}


def _read_one(what: Scaled, body: object, file: str) -> ScalingPolicy:
    if not isinstance(body, dict):
        hint = f"`{what}: {{}}` takes the usual numbers."
        raise _refuse(file, f".{what}", f"must be a mapping with the keys {', '.join(KEYS)}", hint)
    for key in body:
        if key not in KEYS:
            raise _refuse(file, f".{what}.{key}", "unknown key", f"Known: {', '.join(KEYS)}.")
    read = {"scale_out": _share, "scale_in": _share, "min_nodes": _number, "max_nodes": _number}
    given = {KEYS[key]: read[key](file, f".{what}.{key}", value) for key, value in body.items()}
    policy = replace(DEFAULTS[what], **given)  # type: ignore[arg-type]
    if policy.scale_in >= policy.scale_out:
        raise _refuse(file, f".{what}.scale_in", "must be below scale_out", "Else nodes would come and go.")
    if policy.nodes_min < LEAST[what]:
        raise _refuse(file, f".{what}.min_nodes", f"must be {LEAST[what]} at least")
    if policy.nodes_max < policy.nodes_min:
        raise _refuse(file, f".{what}.max_nodes", f"must not be below min_nodes ({policy.nodes_min})")
    return policy


def _share(file: str, at: str, value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value < 1:
        raise _refuse(file, at, f"{value!r} is no share", "Write a number between 0 and 1: 0.8 is 80 %.")
    return float(value)


def _number(file: str, at: str, value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= NODES_MAX:
        raise _refuse(file, at, f"{value!r} is no number of nodes", f"Write a whole number up to {NODES_MAX}.")
    return value


def _refuse(file: str, at: str, rule: str, hint: str = "") -> PolicyError:
    return PolicyError("check policies", f"{file}: {SECTION}{at}", rule, hint)
