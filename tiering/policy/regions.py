"""Parse the optional `regions:` section of the policy file. Without it, the deployment has a single region."""

from __future__ import annotations

import re

from tiering.model.regions import Decide, RegionPolicy
from tiering.policy.reader import PolicyKey, read_sections

SECTION = "regions"
KEYS = ("primary", "backups", "witness", "lag", "failover", "decide")
NAME = re.compile(r"[a-z][a-z0-9-]{0,39}")
"""The pattern for region names. It is strict because the names become part of file names and object keys."""

_UNITS = ("s", "min", "h")


def parse_regions(text: str, file: str) -> RegionPolicy | None:
    """Parse the `regions` section from the text of a policy file, or return None if it is absent.

    Raises:
        PolicyError: The section is invalid.
    """
    at = PolicyKey(file, SECTION)
    sections = read_sections(text, at)
    return read_regions(sections[SECTION], at) if SECTION in sections else None


def read_regions(body: object, at: PolicyKey) -> RegionPolicy:
    """Parse and validate the value of the `regions` section."""
    fields = at.read_mapping(body, KEYS)
    backups = fields.get("backups")
    if not isinstance(backups, list) or not backups:
        raise (at / "backups").error(
            "the value must be a list of regions", "Write, for example, [us-west-2, eu-west-1]."
        )
    policy = RegionPolicy(
        decide=Decide((at / "decide").read_choice(fields.get("decide", Decide.PERSON), list(Decide), "value")),
        primary=_read_region_name(fields.get("primary"), at / "primary"),
        backups=tuple(_read_region_name(name, at / "backups" / index) for index, name in enumerate(backups)),
        witness=_read_region_name(fields.get("witness", backups[-1]), at / "witness"),
        lag=(at / "lag").read_duration(fields.get("lag", "30s"), _UNITS),
        failover=(at / "failover").read_duration(fields.get("failover", "5min"), _UNITS),
    )
    if len({policy.primary, *policy.backups}) <= len(policy.backups):
        raise (at / "backups").error(
            "a region is listed twice", "List each standby region once, and do not list the primary region."
        )
    if policy.witness == policy.primary:
        hint = "The witness decides which region takes over when the primary is lost. Put it in a third region."
        raise (at / "witness").error("the witness must not be the primary region", hint)
    return policy


def _read_region_name(value: object, at: PolicyKey) -> str:
    if not isinstance(value, str) or not NAME.fullmatch(value):
        raise at.error(f"{value!r} is not a region name", "Use lowercase letters, digits and -, for example us-east-1.")
    return value
