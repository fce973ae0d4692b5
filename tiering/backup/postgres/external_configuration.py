"""Back up and restore PostgreSQL configuration that lives outside the data directory.

The configuration is stored as a separate object beside a physical backup. It may contain passwords, so it cannot go in
the backup's metadata (`facts`), which is copied to the table `tiering.backup`.
"""

from __future__ import annotations

import json
import logging
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import cast

from tiering import errors
from tiering.backup.plan.external_configuration import (
    SETTINGS_FILE,
    ExternalConfiguration,
    ServerSetting,
    format_settings,
    is_on,
)
from tiering.backup.vault.encrypted import Vault
from tiering.model.backup import Backup

log = logging.getLogger(__name__)

RULES_FILE = "pg_hba.conf"

_FACT = "configuration_v1"
_LOOPBACK_RULES = """\
# Written by `tiering restore`: the original's rules are missing, or cannot work here.
local all all peer
host all all 127.0.0.1/32 scram-sha-256
"""


def save_configuration(vault: Vault, backup: Backup, configuration: ExternalConfiguration) -> Backup:
    """Upload the PostgreSQL configuration from outside the data directory, and return `backup` with a link to it."""
    if not (configuration.files or configuration.settings):
        return backup
    name = f"{backup.prefix}configuration"
    with suppress(errors.AlreadyExists):  # a run was killed before it had recorded this backup of pgBackRest
        vault.put(name, json.dumps(asdict(configuration)).encode())
    facts = {**backup.facts, _FACT: name}
    if unsaved := [file for file, text in configuration.files.items() if text is None]:
        facts["left_out"] = [*list_left_out(backup), f"{' and '.join(unsaved)} from outside the data directory"]
    return replace(backup, facts=facts)


def list_left_out(backup: Backup) -> list[str]:
    """List what a backup is known to lack."""
    return cast(list[str], backup.facts.get("left_out", []))


def verify_configuration(vault: Vault, backup: Backup) -> None:
    """Read the saved configuration back, and only warn if it is damaged.

    An error would mark the backup FAILED, which would also exclude its intact data from restores.
    """
    try:
        _read_configuration(vault, backup)
    except (errors.CorruptCopy, errors.NotFound) as exc:
        log.warning("the saved configuration of %s is lost: %s. Take a new backup.", backup.backup_id, exc.cause)


def load_configuration(vault: Vault, backup: Backup, directory: Path) -> tuple[ExternalConfiguration, list[str]]:
    """Download the PostgreSQL configuration that a backup saved from outside the data directory.

    Also return remarks on how the restored server's configuration will differ from the original's.
    """
    remarks = []
    try:
        configuration = _read_configuration(vault, backup)
    except (errors.CorruptCopy, errors.NotFound, errors.KeyMissing) as exc:  # the data is still worth restoring
        configuration = ExternalConfiguration()
        remarks.append(f"the configuration from outside the data directory is lost: {exc.cause}")
    if configuration.files.get(SETTINGS_FILE) is None and not (directory / SETTINGS_FILE).exists():
        remarks.append(f"the backup has no {SETTINGS_FILE}, so its settings have their defaults")

    _, disabled_names = format_settings(configuration.settings)
    if disabled_names:
        remarks.append(f"review these settings, which are comments in {SETTINGS_FILE}: {', '.join(disabled_names)}")
    if "ssl" in disabled_names and is_on(configuration.settings["ssl"].value):
        remarks.append("WARNING: TLS was turned on outside the data directory, and is off until you configure it again")
    return configuration, remarks


def restore_configuration(configuration: ExternalConfiguration, directory: Path) -> list[str]:
    """Write the saved configuration into a restored directory; return a remark if pg_hba.conf had to be generated."""
    for name, text in configuration.files.items():
        if text is not None:
            # The data directory may have a file of this name, but the original server did not use it.
            _write(directory / name, "w", text)
    lines, _ = format_settings(configuration.settings)
    if lines:
        heading = "# Written by `tiering restore`: the settings from outside the data directory."
        _write(directory / SETTINGS_FILE, "a", "\n".join(["", heading, *lines, ""]))

    # PostgreSQL does not start with a pg_hba.conf that is missing or has no entries.
    rules = directory / RULES_FILE
    return [] if rules.exists() and rules.stat().st_size else [write_loopback_rules(directory)]


def write_loopback_rules(directory: Path) -> str:
    """Write a pg_hba.conf that allows only local logins, and return a remark that tells the operator so."""
    _write(directory / RULES_FILE, "w", _LOOPBACK_RULES)
    return f"{RULES_FILE} is new, and allows only peer logins and passwords from 127.0.0.1"


def _read_configuration(vault: Vault, backup: Backup) -> ExternalConfiguration:
    if _FACT not in backup.facts:
        return ExternalConfiguration()
    document = json.loads(vault.read(str(backup.facts[_FACT])))
    files = {Path(name).name: text for name, text in document["files"].items()}
    return ExternalConfiguration(files, {name: ServerSetting(**item) for name, item in document["settings"].items()})


def _write(path: Path, mode: str, text: str) -> None:
    path.touch(mode=0o600)
    with path.open(mode, encoding="utf-8", errors="surrogateescape") as file:
        file.write(text)
