"""Collect the settings to save in a configuration backup: the values in `.env`, overridden by the environment."""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Mapping

from dotenv.parser import parse_stream

from tiering.embedded import StackError, env_line, inherited_environment
from tiering.settings import ENV_FILE, Settings, read_text, read_variables

HOST_PREFIX = "HOST_ENV_"
"""The prefix of the variables that pass the host's `.env` to a container, which cannot read that file.

The setting `X` arrives as `HOST_ENV_X`, which is empty if X is unset.
"""

_PREFECT_VARIABLES = ("PREFECT_API_URL", "PREFECT_API_AUTH_STRING", "PREFECT_API_KEY", "PREFECT_UI_URL")
_EVIDENCE_KEY = "TIERING_EVIDENCE_KEY"
_NEVER_SAVED = re.compile(r"\b(TIERING_(BACKUP(_S3_ACCESS|_S3_SECRET)?|EVIDENCE)_KEY|AWS_\w+)\s*=", re.IGNORECASE)
"""Matches the secrets that are never backed up.

Someone who can read one backup must not get the keys to other backups, or the key that signs drill reports.
"""


def collect_settings() -> tuple[str, list[str]]:
    """Return the effective settings as the text of a `.env` file, and a description of each omitted setting."""
    file_values, _ = read_variables()
    exported = _select_settings(inherited_environment())
    overrides = {name: value for name, value in exported.items() if value != file_values.get(name, "")}
    left_out = []
    if (file_values | overrides).get(_EVIDENCE_KEY):
        left_out.append(f"{_EVIDENCE_KEY}, which belongs in the recovery kit")

    text = without_variables(read_text(ENV_FILE), overrides.__contains__) if ENV_FILE.exists() else ""
    if overrides and text and not text.endswith("\n"):
        text += "\n"
    for name, value in sorted(overrides.items()):
        try:
            text += f"{env_line(name, value)}\n"
        except StackError:
            left_out.append(f"{name}, whose value cannot be written in a .env file")
    return _without_keys(text), left_out


def _select_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that are known settings, or that come from the host's `.env`.

    Other variables may hold the secrets of other programs, or values that apply to a single run.
    """
    names = {*_PREFECT_VARIABLES, *(f"TIERING_{field.upper()}" for field in Settings.model_fields)}
    selected = {name.upper(): value for name, value in environment.items() if name.upper() in names}
    for name, value in environment.items():
        if name.startswith(HOST_PREFIX):
            selected[name.removeprefix(HOST_PREFIX)] = value
    return selected


def _without_keys(text: str) -> str:
    """Remove the secrets that must not be backed up from `.env` text, even if they are commented out."""
    entries = (entry.original.string for entry in parse_stream(io.StringIO(text)))
    return "".join(entry for entry in entries if not _NEVER_SAVED.search(entry))


def without_variables(text: str, is_unwanted: Callable[[str], bool]) -> str:
    """Remove variables from the text of a `.env` file, by their names in upper case. Comments are kept."""
    entries = parse_stream(io.StringIO(text))
    return "".join(entry.original.string for entry in entries if not (entry.key and is_unwanted(entry.key.upper())))
