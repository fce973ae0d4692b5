"""Read the policy file's `regions:`. It is optional: without it there is one region, and nothing here applies."""

from __future__ import annotations

import re
from datetime import timedelta

import yaml

from tiering.errors import PolicyError
from tiering.model.regions import Decide, RegionPolicy
from tiering.policy.yaml_text import read_yaml

SECTION = "regions"
KEYS = ("primary", "backups", "witness", "lag", "failover", "decide")
NAME = re.compile(r"[a-z][a-z0-9-]{0,39}")
"""It stands in names of files and objects."""

_LENGTH = re.compile(r"(\d{1,6}) ?(s|min|h)")
_SECONDS = {"s": 1, "min": 60, "h": 3600}


def parse_regions(text: str, file: str) -> RegionPolicy | None:
    """Read and check `regions:` of a policy file; None: it has none.

    Raises:
        PolicyError: it breaks a rule; with file, key and remedy.
    """
    try:
        document = read_yaml(text)
    except yaml.YAMLError as exc:
        raise _refuse(file, "", f"no YAML: {' '.join(str(exc).split())}") from None
    is_there = isinstance(document, dict) and SECTION in document
    return read_regions(document[SECTION], file) if is_there else None


def read_regions(body: object, file: str) -> RegionPolicy:
    """Check what stands under `regions:`.

    Raises:
        PolicyError: a rule is broken; with file, key and remedy.
    """
    if not isinstance(body, dict):
        raise _refuse(file, "", f"must be a mapping with the keys {', '.join(KEYS)}")
    for key in body:
        if key not in KEYS:
            raise _refuse(file, f".{key}", "unknown key", f"Known: {', '.join(KEYS)}.")
    backups = body.get("backups")
    if not isinstance(backups, list) or not backups:
        raise _refuse(file, ".backups", "must be a list of regions", "For example [us-west-2, eu-west-1].")
    decide = body.get("decide", str(Decide.PERSON))
    if decide not in list(Decide):
        raise _refuse(file, ".decide", f"unknown value {decide!r}", f"Known: {', '.join(Decide)}.")
    policy = RegionPolicy(
        primary=_name(file, "primary", body.get("primary")),
        backups=tuple(_name(file, f"backups.{index}", name) for index, name in enumerate(backups)),
        witness=_name(file, "witness", body.get("witness", backups[-1])),
        lag=_length(file, "lag", body.get("lag", "30s")),
        failover=_length(file, "failover", body.get("failover", "5min")),
        decide=Decide(decide),
    )
    if len({policy.primary, *policy.backups}) <= len(policy.backups):
        raise _refuse(file, ".backups", "names a region twice", "The primary is no backup of itself.")
    if policy.witness == policy.primary:
        hint = "It says who may be primary when that region is lost: put it in a third one."
        raise _refuse(file, ".witness", "must not be the primary", hint)
    return policy


def _name(file: str, key: str, value: object) -> str:
    if not isinstance(value, str) or not NAME.fullmatch(value):
        raise _refuse(file, f".{key}", f"{value!r} is no region", "Small letters, digits and -, for example us-east-1.")
    return value


def _length(file: str, key: str, value: object) -> timedelta:
    match = _LENGTH.fullmatch(value) if isinstance(value, str) else None
    if match is None or int(match[1]) == 0:
        raise _refuse(file, f".{key}", f"{value!r} is no length of time", "Write a number and s, min or h: 30s.")
    return timedelta(seconds=int(match[1]) * _SECONDS[match[2]])


def _refuse(file: str, at: str, rule: str, hint: str = "") -> PolicyError:
    return PolicyError("check policies", f"{file}: {SECTION}{at}", rule, hint)
