"""Parse the optional `auto_scaling:` section of the policy file. A store that it does not list is never autoscaled."""

from __future__ import annotations

from tiering.model.scaling import Scaled, ScalingPolicy
from tiering.policy.reader import PolicyKey, read_sections

SECTION = "auto_scaling"
KEYS = ("scale_out", "scale_in", "min_nodes", "max_nodes")
DEFAULTS = {
    Scaled.REDIS: ScalingPolicy(scale_out=0.8, scale_in=0.3, nodes_min=3, nodes_max=12),
    Scaled.POSTGRESQL: ScalingPolicy(scale_out=0.7, scale_in=0.2, nodes_min=1, nodes_max=5),
}
NODES_MAX = 1000
NODES_MIN = {Scaled.REDIS: 3, Scaled.POSTGRESQL: 1}
"""With fewer than three masters, Redis Cluster has no majority to elect a replacement for a failed one."""


def parse_scaling(text: str, file: str) -> dict[Scaled, ScalingPolicy]:
    """Parse the `auto_scaling` section from the text of a policy file. Raises PolicyError if it is invalid."""
    at = PolicyKey(file, SECTION)
    return read_scaling(read_sections(text, at).get(SECTION, {}), at)


def read_scaling(body: object, at: PolicyKey) -> dict[Scaled, ScalingPolicy]:
    """Parse and validate the value of the `auto_scaling` section."""
    stores = at.read_mapping(body, list(Scaled))
    return {Scaled(name): _read_policy(Scaled(name), value, at / name) for name, value in stores.items()}


def _read_policy(store: Scaled, body: object, at: PolicyKey) -> ScalingPolicy:
    fields = at.read_mapping(body, KEYS, f"To use the defaults, write `{store}: {{}}`.")
    default = DEFAULTS[store]
    policy = ScalingPolicy(
        scale_out=_read_threshold(fields.get("scale_out", default.scale_out), at / "scale_out"),
        scale_in=_read_threshold(fields.get("scale_in", default.scale_in), at / "scale_in"),
        nodes_min=_read_node_count(fields.get("min_nodes", default.nodes_min), at / "min_nodes"),
        nodes_max=_read_node_count(fields.get("max_nodes", default.nodes_max), at / "max_nodes"),
    )
    if policy.scale_in >= policy.scale_out:
        raise (at / "scale_in").error(
            "the value must be below scale_out",
            "Lower scale_in or raise scale_out. Otherwise nodes would be added and removed in turn.",
        )
    if policy.nodes_min < NODES_MIN[store]:
        raise (at / "min_nodes").error(f"the value must be at least {NODES_MIN[store]}")
    if policy.nodes_max < policy.nodes_min:
        raise (at / "max_nodes").error(f"the value must not be below min_nodes ({policy.nodes_min})")
    return policy


def _read_threshold(value: object, at: PolicyKey) -> float:
    return at.read_number(value, lambda n: 0 < n < 1, "fraction", "Write a number between 0 and 1: 0.8 is 80 %.")


def _read_node_count(value: object, at: PolicyKey) -> int:
    hint = f"Write a whole number up to {NODES_MAX}."
    return int(at.read_number(value, lambda n: isinstance(n, int) and 0 <= n <= NODES_MAX, "number of nodes", hint))
