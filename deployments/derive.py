"""Compute the Prefect deployments to create from the policy file and the user's edits in prefect.yaml.

A deployment is omitted if it needs a server that is not configured. The result depends only on the project's files and
settings, so this module does not import Prefect.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import yaml

from deployments.edits import (
    CHECKSUMS,
    Checksums,
    Entry,
    FileEdits,
    apply_edits,
    checksums_of,
    find_edits,
    full_name,
    key_of,
)
from tiering.config.prefect_api import START_TAG
from tiering.context import load_policies
from tiering.errors import SettingsError
from tiering.launch import PROJECT
from tiering.model import Policies
from tiering.policy.deployments import BACKUP_KEY, Deployment, check_schedules, derive_deployments
from tiering.policy.reader import read_yaml
from tiering.policy.schedules import Schedule
from tiering.policy.usage import MONGODB, REDIS
from tiering.settings import configured_policies, load_settings, read_policies, read_text, read_variables
from tiering.upgrade.readers import prefect_objects

FILE = "prefect.yaml"
NAME = TAG = "tiering"
POOL = "local"
FIRST_DEPLOYMENTS = (
    *("hot-to-warm/", "warm-to-cold/", "dr-drill/"),
    *("backup/postgresql-full", "backup/mongodb-full", "backup/lake-full"),
)
"""Name prefixes of the deployments that are tagged with `START_TAG`."""
PREFECT_VERSION = "3.9.9"
VARIABLES = {MONGODB: "TIERING_HOT_MONGO_URL", REDIS: "TIERING_REDIS_URL", BACKUP_KEY: "TIERING_BACKUP_KEY"}
"""Maps each resource that a deployment may need to the setting that configures it."""

ENVIRONMENT = {
    "PREFECT_LOGGING_EXTRA_LOGGERS": "tiering",  # include the library's log lines in the run's log
    "PREFECT_FLOWS_HEARTBEAT_FREQUENCY": "30",  # for automations.yaml
    "ARROW_DEFAULT_MEMORY_POOL": "system",  # Arrow's own pool retains 30 MB per run
}
ONE_AT_A_TIME = {"limit": 1, "collision_strategy": "ENQUEUE"}
"""The concurrency limit that makes a second run of a deployment wait for the first."""

NAMED_MAX = 8


@dataclass(frozen=True, slots=True)
class DerivedDeployments:
    """The Prefect deployments to create, and why they differ from what the policy file alone would give.

    Attributes:
        document: The deployments, in the format of prefect.yaml.
        checksums: The checksums of the deployments before the user's edits.
        edited: For each deployment, the keys that the user's prefect.yaml overrides. Empty for a deployment that it
            adds.
        notes: A message for each kind of edit, and for each reason why something is not deployed.
    """

    document: Entry
    checksums: Checksums
    edited: Mapping[str, Sequence[str]]
    notes: Sequence[str]


def derive(project: Path, pool: str = POOL, deployed: Collection[str] = ()) -> DerivedDeployments:
    """Derive the deployments from a project's policy file, settings and prefect.yaml.

    Args:
        deployed: The keys (see `key_of`) of Tiering's deployments that are already on the server. These deployments are
            kept even if a setting that they need is missing here, because the workers may have that setting. For
            example, a deploy from a machine without the backup key must not stop the backups.

    Raises:
        PolicyError: the policy file is invalid, or its `schedules:` names a deployment that does not exist.
        SettingsError: prefect.yaml is malformed.
    """
    with contextlib.chdir(project):
        return _derive(configured_policies(), _missing_settings(), _read_edits(), pool, deployed, _has_platform())


def derive_shipped(pool: str = POOL) -> DerivedDeployments:
    """Derive the contents of the prefect.yaml that ships with Tiering, from the built-in policy.

    All optional servers are assumed to be configured.
    """
    return _derive(Path(PROJECT, "deployments", "policies.yaml"), (), FileEdits(), pool)


def _derive(
    policy_file: Path,
    missing: Collection[str],
    edits: FileEdits,
    pool: str,
    deployed: Collection[str] = (),
    has_platform: bool = False,
) -> DerivedDeployments:
    text = read_policies(policy_file)
    policies = load_policies(policy_file)
    deployments = derive_deployments(text, str(policy_file), policies, has_platform=has_platform)
    for _, error, is_mistake in check_schedules(text, str(policy_file), deployments):
        if is_mistake:
            raise error
    specs = {f"{spec.entrypoint}/{spec.name}": spec for spec in deployments}
    lacks = {}
    for key, deployment in specs.items():
        lacks[key] = [VARIABLES[need] for need in sorted(deployment.needs) if need in missing]
    switched_off = _disabled_server_urls()
    kept_keys = [key for key, unset in lacks.items() if unset and key in deployed and switched_off.isdisjoint(unset)]
    left_out = _find_left_out(specs, policies, {key: lacks[key] for key in lacks if key not in kept_keys}, edits)
    omitted = left_out.keys() - edits.removed  # a removed one keeps its checksums, so that an export keeps the edit
    generated = {key: _describe_entry(spec, pool) for key, spec in specs.items() if key not in omitted}
    merged = apply_edits(generated, edits)
    entries = {key: _with_tag_and_pool(entry, pool) for key, entry in merged.items() if key not in left_out}
    edited = {
        key: _differing_keys(spec, generated.get(key)) for key, spec in entries.items() if spec != generated.get(key)
    }

    remarks = {
        key: f"{', '.join(keys)} changed in {FILE}" if keys else f"added in {FILE}" for key, keys in edited.items()
    }
    for key, spec in specs.items():
        if key in generated and key in edits.removed:
            remarks[key] = f"removed from {FILE}, so not deployed"
        elif spec.obstacle and key in entries and key not in edited:
            remarks[key] = f"not scheduled, because {spec.obstacle}"
    notes = list(_summarise_remarks(remarks | left_out))
    doubt = "kept without {}; if the workers lack that setting too, delete these deployments in Prefect"
    notes += _summarise_remarks({key: doubt.format(" and ".join(lacks[key])) for key in kept_keys if key in entries})
    if steps := [step for step in ("build", "push", "pull") if edits.document.get(step)]:
        notes.append(f"steps from {FILE}: {', '.join(steps)}")
    document = {
        "name": NAME,
        "prefect-version": PREFECT_VERSION,
        **edits.document,
        "deployments": list(entries.values()),
    }
    return DerivedDeployments(document, checksums_of(generated), edited, notes)


def _find_left_out(
    specs: Mapping[str, Deployment], policies: Policies, lacks: Mapping[str, Sequence[str]], edits: FileEdits
) -> dict[str, str]:
    """Return the deployments of the policy or of the user's file that could not run, each with the reason."""
    left_out = {key: f"not deployed without {' and '.join(unset)}" for key, unset in lacks.items() if unset}
    for key in edits.changed:
        if key not in specs:
            left_out[key] = f"changed in {FILE}, but not deployed, because the policy does not call for it"
    for key, entry in edits.added.items():
        if subject := _unknown_subject(entry, policies, specs.values()):
            left_out[key] = f"added in {FILE}, but not deployed, because the policy has no {subject}"
    return left_out


def _missing_settings() -> list[str]:
    """List which of MongoDB, Redis and the backup key are not configured.

    If no servers are configured yet, return an empty list, on the assumption that the servers which the policy needs
    will be configured later.
    """
    try:
        settings = load_settings()
    except SettingsError:
        return []
    values = {MONGODB: settings.hot_mongo_url, REDIS: settings.redis_url, BACKUP_KEY: settings.backup_key}
    return [need for need, value in values.items() if not value]


def _has_platform() -> bool:
    with contextlib.suppress(SettingsError):
        return bool(load_settings().platform_url)
    return False


def _disabled_server_urls() -> set[str]:
    """Return the names of URL variables that are exported as empty, which means that there is no such server."""
    _, exported = read_variables()
    return {VARIABLES[server] for server in (MONGODB, REDIS) if exported.get(VARIABLES[server]) == ""}


def _describe_entry(deployment: Deployment, pool: str) -> Entry:
    """Convert a deployment to an entry of prefect.yaml. Schedules omit `active`, which would undo a pause made in the
    UI.
    """

    def describe_schedule(schedule: Schedule) -> Entry:
        parameters = {"parameters": dict(schedule.parameters)} if schedule.parameters else {}
        return {"cron": schedule.cron, "timezone": schedule.timezone, "slug": schedule.slug, **parameters}

    first_tags = [START_TAG] if deployment.full_name.startswith(FIRST_DEPLOYMENTS) else []
    return {
        "name": deployment.name,
        "description": deployment.description,
        "tags": list(dict.fromkeys((TAG, *deployment.tags, *first_tags))),
        "entrypoint": deployment.entrypoint,
        "parameters": dict(deployment.parameters),
        "work_pool": {"name": pool, "job_variables": {"env": dict(ENVIRONMENT)}},
        "concurrency_limit": None if deployment.pauses else dict(ONE_AT_A_TIME),
        "schedules": [] if deployment.obstacle else [describe_schedule(schedule) for schedule in deployment.schedules],
    }


def _with_tag_and_pool(entry: Entry, pool: str) -> Entry:
    """Add Tiering's tag to a possibly user-written deployment, and replace the default work pool with `pool`."""
    tags = entry.get("tags") or []
    tags = tags if isinstance(tags, list) else [tags]
    work_pool = entry.get("work_pool") or {}
    name = pool if work_pool.get("name") in (POOL, None) else work_pool["name"]
    return entry | {"tags": tags if TAG in tags else [TAG, *tags], "work_pool": work_pool | {"name": name}}


def _differing_keys(entry: Entry, original: Entry | None) -> list[str]:
    return [key for key in original | entry if original.get(key) != entry.get(key)] if original else []


def _unknown_subject(entry: Entry, policies: Policies, deployments: Collection[Deployment]) -> str:
    """Describe a data class, dataset or store that a user-added deployment refers to but the policy lacks.

    Return "" if there is none. Only deployments of Tiering's own flows are checked.
    """
    flow = key_of(entry).partition("/")[0]
    choices: dict[str, Collection[object]] = {}
    if flow.startswith(("flows.lifecycle.", "flows.placement.", "flows.compact.", "flows.scrub.")):
        moving = [dataset for dataset in policies.datasets if dataset.is_tiered]
        choices = {"data_class": {item.policy.name for item in moving}, "dataset": {item.name for item in moving}}
    elif flow == "flows.backup.backup":
        choices = {"store": {item.parameters["store"] for item in deployments if item.entrypoint == flow}}
    for parameter, values in choices.items():
        value = (entry.get("parameters") or {}).get(parameter)
        if isinstance(value, str) and "{{" not in value and value not in values:
            return f"{'backups of' if parameter == 'store' else parameter.replace('_', ' ')} {value}"
    return ""


def _summarise_remarks(remarks: Mapping[str, str]) -> Iterator[str]:
    """Write one line for each remark, with the deployments that it applies to."""
    names = defaultdict(list)
    for key, remark in remarks.items():
        names[remark].append(full_name(key))
    for remark, all_names in names.items():
        suffix = f" and {len(all_names) - NAMED_MAX} more" if len(all_names) > NAMED_MAX else ""
        yield f"{remark}: {', '.join(all_names[:NAMED_MAX])}{suffix}"


def _read_edits() -> FileEdits:
    """Find the user's edits in the working directory's prefect.yaml.

    If that file is missing or belongs to another project, the shipped prefect.yaml is used.
    """
    shipped_file = _read_document(Path(PROJECT, FILE))
    user_file = _read_document(Path(FILE))
    released = prefect_objects.read_released_checksums()
    return find_edits(user_file or shipped_file, [*released, shipped_file.get(CHECKSUMS) or {}])


def _read_document(file: Path) -> Entry:
    """Read a prefect.yaml; empty if there is none, or if it belongs to another project."""

    def refuse(cause: str) -> SettingsError:
        hint = "Correct the file, or delete it. Without the file, the policy file alone defines the deployments."
        return SettingsError("read", str(file.absolute()), cause, hint)

    try:
        document = (read_yaml(read_text(file)) or {}) if file.exists() else {}
    except (yaml.YAMLError, ValueError, OSError) as exc:
        raise refuse(" ".join(str(exc).split())) from None
    if not isinstance(document, dict):
        raise refuse("the file is not a YAML mapping")
    if document.get("name", NAME) != NAME:
        return {}
    if not isinstance(document.get("deployments") or [], list) or not isinstance(document.get(CHECKSUMS) or {}, dict):
        raise refuse(f"`deployments` must be a list, and `{CHECKSUMS}` a mapping")
    for number, entry in enumerate(document.get("deployments") or [], 1):
        if not isinstance(entry, dict) or not (entry.get("name") and entry.get("entrypoint")):
            raise refuse(f"deployment {number} needs a name and an entrypoint")
        if not all(isinstance(entry.get(key) or {}, dict) for key in ("parameters", "work_pool")):
            raise refuse(f"in deployment {number}, `parameters` and `work_pool` must be mappings")
        schedules = entry.get("schedules") or []
        if not isinstance(schedules, list) or not all(isinstance(item, dict | str) for item in schedules):
            raise refuse(f"in deployment {number}, `schedules` must be a list of schedules")
    return document
