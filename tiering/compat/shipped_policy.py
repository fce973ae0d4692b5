"""Keep an upgrade from changing the tiering rules of an installation that uses the built-in policy file.

Upgrading Tiering replaces the built-in file. A new installation therefore records the version of its policy in `.env`,
and every release includes the earlier versions of the file.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from tiering.launch import PROJECT

RELEASE_VARIABLE = "TIERING_SHIPPED_POLICY"
CURRENT_RELEASE = "0.4"
UNRECORDED_RELEASE = "0.3"
RELEASES = ("0.3", "0.4", "0.8")
"""The Tiering releases in which the built-in policy file changed."""

_REPLACED_FILES = [Path(directory, "deployments", "policies.yaml") for directory in (PROJECT, "/app")]
"""The paths of the built-in policy file, which an upgrade overwrites: in the project and in the Docker image."""


def _released_file(release: str) -> Path:
    return Path(PROJECT, "deployments", f"policies-{release}.yaml")


def _policy_lines(file: Path) -> list[bytes]:
    """Read a policy file without its comments, empty lines and line ends."""
    lines = [re.sub(rb"(^|\s)#.*", b"", line).rstrip() for line in file.read_bytes().splitlines()]
    return [line for line in lines if line]


def is_released_policy(file: Path) -> bool:
    """Return whether a policy file matches one that a release shipped, ignoring comments and blank lines.

    A file that does not match may contain the user's edits, so Tiering must use that file as it is.
    """
    released_files = [_released_file(release) for release in RELEASES]
    return file.is_file() and _policy_lines(file) in map(_policy_lines, released_files)


def policy_of_release(file: Path, release: str) -> Path:
    """Return the policy file for an installation that started with the built-in policy of `release`.

    If `file` is the unedited built-in policy, return that release's version of it. Otherwise return `file`.
    """
    if release != UNRECORDED_RELEASE or file.resolve() not in map(Path.resolve, _REPLACED_FILES):
        return file
    return _released_file(release) if is_released_policy(file) else file


def recorded_release(variables: Mapping[str, str]) -> str:
    """Return the Tiering release whose built-in policy file an installation uses, according to its `variables`.

    If no release is recorded, an installation with a configured database is assumed to use 0.3. Without a database, the
    installation is new and gets the current policy.
    """
    default = UNRECORDED_RELEASE if variables.get("TIERING_HOT_PG_URL") else CURRENT_RELEASE
    return variables.get(RELEASE_VARIABLE) or default
