"""Restore the configuration in `tiering rebuild`: the policy, the files it refers to, `prefect.yaml` and `.env`."""

from __future__ import annotations

import io
import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from dotenv import dotenv_values

from tiering import errors
from tiering.backup import (
    INSTALLATION_FILES,
    INSTALLATION_PREFIX,
    Catalogue,
    move_aside,
    read_files,
    snapshot_path_of,
    without_variables,
)
from tiering.config.env_file import write_env_file
from tiering.embedded import StackState, env_line, inherited_environment
from tiering.launch import PROJECT
from tiering.model.backup import Backup, StoreName
from tiering.model.buckets import is_azure
from tiering.policy.usage import referenced_files
from tiering.recovery import baseline
from tiering.recovery.rebuild.plan import RebuildPlan, find_logins, is_of_old_machine
from tiering.settings import ENV_FILE, RecoverySettings, read_text

APP_DATA = "TIERING_APP_DATA_DIR"
POLICIES = "deployments/policies.yaml"
FALLBACK_DIR = Path("deployments/elsewhere")
LOCAL_PATHS = ("SCRATCH_DIR", "JOURNAL_DIR", "MONITOR_FILE", "REGIONS_DIR", "STACK_DIR", "SERVERS_DIR")
"""The path settings of the old `.env` that a rebuild keeps only if the path is usable on this machine."""


@dataclass(frozen=True, slots=True)
class SavedConfiguration:
    """The configuration of a lost installation, as read from its backups.

    Attributes:
        files: The contents of its configuration files, keyed by their path relative to the installation's directory.
        env: The text of its newest `.env`, or "" if the backups have none.
        variables: The variables in `env`, overridden by a `.env` that is already in the working directory.
        site: The names of its databases and buckets. Empty if the heartbeat service, which saves them, never ran.
    """

    files: Mapping[str, bytes]
    env: str = field(repr=False)
    variables: Mapping[str, str] = field(repr=False)
    site: Mapping[str, str]


def read_variables(file: Path) -> dict[str, str]:
    """Read the variables of a `.env` file; none if it does not exist."""
    return _parse_env(read_text(file)) if file.exists() else {}


def _parse_env(text: str) -> dict[str, str]:
    return {name.upper(): value for name, value in dotenv_values(stream=io.StringIO(text)).items() if value}


def can_create_directory(path: Path) -> bool:
    """Return whether a directory can be created at a path."""
    return not path.is_file() and path.parent.is_dir() and os.access(path.parent, os.W_OK)


def read_saved_configuration(
    catalogue: Catalogue, target: datetime | None, cutoff: datetime | None = None
) -> SavedConfiguration:
    """Read the lost installation's configuration files from the backups, as they were at the time `target`.

    `.env` always comes from the newest backup, because applications use the newest passwords. If `target` is None, the
    newest configuration from before `cutoff` is used.

    Raises:
        NotFound: Neither the backups nor this machine have a policy file.
    """
    snapshots = catalogue.backups(StoreName.CONFIGURATION, "main")
    at = target or cutoff or datetime.max.replace(tzinfo=UTC)
    files = dict[str, bytes]()
    env = b""
    saved_at = datetime.min.replace(tzinfo=UTC)
    if snapshots:
        at_target = [snapshot for snapshot in snapshots if snapshot.began_at <= at][-1:] or snapshots[:1]
        paths = {"policies.yaml": POLICIES} | {INSTALLATION_PREFIX + name: name for name in INSTALLATION_FILES}
        files = {paths[path]: data for path, data in read_files(catalogue.vault, at_target[0], paths).items()}
        env_path = f"{INSTALLATION_PREFIX}{ENV_FILE}"
        env = read_files(catalogue.vault, snapshots[-1], [env_path]).get(env_path, b"")
        saved_at = at_target[0].began_at

    # The heartbeat service saves the policy with each baseline, so a baseline can have an edit that the last backup of
    # the configuration lacks.
    site: Mapping[str, str] = {}
    referenced: dict[str, bytes] = {}
    with suppress(errors.NotFound):
        before, after = baseline.read_around(catalogue.vault, at)
        nearest = before or after
        assert nearest is not None
        site = nearest.site
        if site.get("policies") and (POLICIES not in files or saved_at < nearest.taken_at <= at):
            files[POLICIES] = site["policies"].encode()
            for key, file_text in site.items():
                if key.startswith(baseline.FILE_KEY_PREFIX):
                    file_path = _referenced_file_path(key.removeprefix(baseline.FILE_KEY_PREFIX))
                    referenced[file_path] = file_text.encode()

    if POLICIES not in files and not (Path(POLICIES).exists() or "TIERING_POLICIES" in inherited_environment()):
        hint = f"Put the installation's policy file at {POLICIES}. Another policy could expire data too early."
        raise errors.NotFound("rebuild", "the policy file", "the backups do not contain a policy file", hint)
    if snapshots:
        files |= _read_referenced_files(catalogue, files.get(POLICIES, b""), [at_target[0], snapshots[-1]])
    text = env.decode("utf-8-sig")
    return SavedConfiguration(files | referenced, text, _parse_env(text) | read_variables(ENV_FILE), site)


def _read_referenced_files(catalogue: Catalogue, policy: bytes, snapshots: Sequence[Backup]) -> dict[str, bytes]:
    """Read the files that a policy refers to, keyed by the path to restore them to.

    Each file comes from the first of `snapshots` that contains it.
    """
    files: dict[str, bytes] = {}
    with suppress(errors.PolicyError, UnicodeDecodeError):  # reported when the policy is loaded
        paths = {snapshot_path_of(name): name for name in referenced_files(policy.decode("utf-8-sig"), POLICIES)}
        for snapshot in snapshots:
            for place, data in (read_files(catalogue.vault, snapshot, paths) if paths else {}).items():
                files[_referenced_file_path(paths.pop(place))] = data
    return files


def _referenced_file_path(name: str) -> str:
    return os.path.normpath(Path(POLICIES).parent / name)


def restore_logins(state: StackState, saved: SavedConfiguration, plan: RebuildPlan, kit: RecoverySettings) -> None:
    """Give the new embedded servers the old passwords, database names and backup key, and the old ports if free."""
    logins = find_logins(saved.variables)
    secrets = {login.secret_name: login.password for login in logins}
    state.adopt(secrets | {"backup": kit.backup_key.get_secret_value()}, plan.names)
    state.drop_ports(*(login.port_name for login in logins))
    for login in logins:
        state.port(login.port_name, preferred=login.port)


def restore_files(saved: SavedConfiguration) -> list[str]:
    """Write the restored configuration files to disk, and return their paths. Existing files are renamed first.

    A file that equals Tiering's built-in default is not written, so that later upgrades of the default apply. A file
    outside the working directory never replaces another file. If its path is taken or unwritable, it is written to
    `FALLBACK_DIR` instead.
    """
    paths = []
    for name, data in saved.files.items():
        path = Path(name)
        shipped = Path(PROJECT, name)
        if name in INSTALLATION_FILES and not path.exists() and shipped.exists() and shipped.read_bytes() == data:
            continue
        if (path.is_absolute() or ".." in path.parts) and not _is_path_usable(path, data):
            path = FALLBACK_DIR / snapshot_path_of(name).removeprefix("elsewhere/")
        if not (path.is_file() and path.read_bytes() == data):
            if path.exists():
                move_aside(path)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)
        paths.append(name if path == Path(name) else f"{path} (the policy expects it at {name})")
    return paths


def _is_path_usable(path: Path, data: bytes) -> bool:
    """Return whether a path has this content already, or can be created."""
    try:
        if path.exists():
            return path.read_bytes() == data
        path.parent.mkdir(parents=True, exist_ok=True)
    except OSError:
        return False
    return os.access(path.parent, os.W_OK)


def restore_env(saved: SavedConfiguration, plan: RebuildPlan, kit: RecoverySettings, external: Collection[str]) -> None:
    """Write `.env` from the saved settings that still apply on this machine, plus the backup location.

    The embedded stack adds its servers' URLs afterwards.
    """
    local_text = read_text(ENV_FILE) if ENV_FILE.exists() else ""
    local_names = _parse_env(local_text).keys()
    paths = {name: Path(saved.variables[name]) for key in LOCAL_PATHS if (name := f"TIERING_{key}") in saved.variables}
    absent = {name for name, path in paths.items() if not (path.exists() or can_create_directory(path.absolute()))}
    old_text = without_variables(
        saved.env, lambda name: is_of_old_machine(name) or name in local_names or name in absent
    )

    new_values = _backup_location(kit, external) | {"TIERING_BACKUP_KEY": kit.backup_key.get_secret_value()}
    new_values |= {f"TIERING_{key.upper()}": name for key, name in plan.names.items() if key.endswith("_bucket")}
    for name in ("azure_connection_string", "backup_azure_connection_string"):
        # The kit's is known to work, whereas the saved one may have been rotated.
        variable = f"TIERING_{name.upper()}"
        if text := getattr(kit, name).get_secret_value():
            new_values[variable] = text
    if kit.lake:
        del new_values["TIERING_LAKE_BUCKET"]
        new_values["TIERING_LAKE"] = kit.lake
    new_values.update((APP_DATA, step.destination) for step in plan.steps if step.store is StoreName.APPLICATION_DATA)

    sections = dict.fromkeys(text.strip("\n") for text in (old_text, without_variables(local_text, is_of_old_machine)))
    write_env_file(
        ENV_FILE, "\n".join([*filter(None, sections), *(env_line(*item) for item in new_values.items())]) + "\n"
    )


def _backup_location(kit: RecoverySettings, external: Collection[str]) -> dict[str, str]:
    """Return the environment variables that point to the backups, for the `.env` of a rebuilt installation.

    They do not rely on the TIERING_S3_* variables if the embedded S3 server will overwrite those.
    """
    if kit.backup_dir:
        return {"TIERING_BACKUP_DIR": str(kit.backup_dir)}
    values = {"TIERING_BACKUP_BUCKET": kit.backup_bucket}
    if is_azure(kit.backup_bucket) or (not kit.backup_s3_url and "s3" in external):
        return values

    has_keys = bool(kit.backup_s3_access_key.get_secret_value())
    shares_endpoint = kit.backup_s3_url in (None, kit.s3_url)
    keys = (kit.s3_access_key, kit.s3_secret_key) if shares_endpoint and not has_keys else None
    access_key, secret_key = keys or (kit.backup_s3_access_key, kit.backup_s3_secret_key)
    values |= {
        "TIERING_BACKUP_S3_URL": kit.backup_s3_url or kit.s3_url,
        "TIERING_BACKUP_S3_ACCESS_KEY": access_key.get_secret_value(),
        "TIERING_BACKUP_S3_SECRET_KEY": secret_key.get_secret_value(),
        "TIERING_BACKUP_S3_REGION": kit.backup_s3_region or (kit.s3_region if shares_endpoint else ""),
    }
    return {name: value for name, value in values.items() if value}
