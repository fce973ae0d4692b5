"""Keep an upgrade from changing the policy of an installation that has no policy file of its own.

`pip install`, `git pull` and a new image all replace the shipped file. A new installation therefore records the release
of its policy in `.env`, and the files of earlier releases are shipped too.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from pathlib import Path

from tiering.launch import PROJECT

RELEASE_VARIABLE = "TIERING_SHIPPED_POLICY"
CURRENT_RELEASE, UNRECORDED_RELEASE = "0.4", "0.3"
CURRENT_DIGEST = "6b506aa169733a9a"
"""The `policy_digest` of the shipped file. It shows whether the owner of a checkout has edited that file."""

_REPLACED_FILES = [Path(directory, "deployments", "policies.yaml") for directory in (PROJECT, "/app")]
"""The shipped file in the package or checkout, and in the image."""


def policy_digest(file: Path) -> str:
    """Hash a policy file without its comments and line ends."""
    lines = [re.sub(rb"(^|\s)#.*", b"", line).rstrip() for line in file.read_bytes().splitlines()]
    return hashlib.sha256(b"\n".join(filter(None, lines))).hexdigest()[:16]


def policy_of_release(file: Path, release: str) -> Path:
    """Return the shipped file of `release` if `file` is the unedited shipped one, and otherwise `file`."""
    if release != UNRECORDED_RELEASE or file.resolve() not in map(Path.resolve, _REPLACED_FILES):
        return file
    is_unedited = file.is_file() and policy_digest(file) == CURRENT_DIGEST
    return Path(PROJECT, "deployments", f"policies-{release}.yaml") if is_unedited else file


def recorded_release(variables: Mapping[str, str]) -> str:
    """Return the release of an installation's shipped policy. Without a database, there is no installation yet."""
    default = UNRECORDED_RELEASE if variables.get("TIERING_HOT_PG_URL") else CURRENT_RELEASE
    return variables.get(RELEASE_VARIABLE) or default
