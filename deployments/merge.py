"""Preserve the edits that users make to Tiering's deployments in Prefect, using a three-way merge. No I/O.

The merge compares three versions of each value: Tiering's definition, the value on the Prefect server, and the value
that Tiering last deployed. The last of these is recorded in a job variable of the deployment, under `applied`. A value
on the server that differs from both other versions is a user's edit. A schedule and its parameters count as one value.

Comparing only the definition and the server would turn a scheduled data deletion back on after a user had turned it
off.

Prefect's UI stores `null` for optional parameters, and a null data class would mean all classes. A flow run therefore
replaces a null with its deployment's value. To really leave a parameter empty, call the flow directly or use a
deployment named `all`.

Rejected alternatives:

- Recording the deployed values in a file or in Tiering's metadata database: containers have no shared directory, and a
  deploy needs no database.
- The policy wins a conflict: a disabled deletion would be turned on again as soon as the policy changed its time.
- Refuse `null` in the parameter schema: Prefect does not check the schema for scheduled runs, and `prefect deploy`
  writes its own.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from deployments.edits import KEYS, Entry, checksum_of
from tiering.policy.parameters import is_empty

APPLIED = "applied"
UNKNOWN = object()
"""A placeholder for a previously applied value that no deploy has recorded."""


@dataclass(frozen=True)
class KeptEdit:
    """A value that a user has edited in Prefect, and that a deploy leaves in place.

    Attributes:
        kind: What was edited, either `parameter` or `schedule`.
        name: The parameter's name, or the schedule's slug.
        is_conflict: Whether Tiering's own definition of the value has also changed since the last deploy. That change
            is not applied.
    """

    kind: str
    name: str
    found: str
    defined: str
    is_conflict: bool = False

    @property
    def detail(self) -> str:
        """A line that shows the value in Prefect and the value in the policy."""
        return f"{self.found} in Prefect; the policy {'now has' if self.is_conflict else 'has'} {self.defined}"


@dataclass
class MergedDeployment:
    """The parameters and schedules to deploy, after merging a definition with the user's edits in Prefect.

    Attributes:
        parameters: The defined parameters, with the user's edited values replacing the defined values.
        schedules: The defined schedules that no user has edited or deleted.
        updates: The fields to change in schedules that are otherwise left as they are, by schedule ID.
    """

    parameters: Entry
    schedules: list[Entry]
    edits: list[KeptEdit] = field(default_factory=list)
    updates: dict[str, Entry] = field(default_factory=dict)


def record_definition(entry: Entry) -> Entry:
    """Return the parameters and schedules that deploying a prefect.yaml entry will store on the server.

    Values that only `prefect deploy` can evaluate are omitted.
    """
    parameters = _as_json(entry.get("parameters") or {})
    schedules = {schedule["slug"]: _defined_schedule(schedule) for schedule in entry["schedules"]}
    return {
        "parameters": {name: value for name, value in parameters.items() if not _is_template(value)},
        "schedules": {slug: schedule for slug, schedule in schedules.items() if schedule is not None},
    }


def record_evaluated(entry: Entry, merged: MergedDeployment, before: Entry, deployment: Entry) -> Entry:
    """Return the record from `record_definition`, completed with the values that `prefect deploy` evaluated.

    For a value that a user has edited, the previously recorded value is kept instead.
    """
    record = record_definition(entry)
    edited = {edit.name for edit in merged.edits}
    defined = {"parameters": entry.get("parameters") or {}, "schedules": [spec["slug"] for spec in entry["schedules"]]}
    stored = {
        "parameters": deployment["parameters"],
        "schedules": {schedule["slug"]: _stored_schedule(schedule) for schedule in deployment["schedules"]},
    }
    for part, names in defined.items():
        for name in set(names) - record[part].keys():
            source = before.get(part, {}) if name in edited else stored[part]
            if name in source and not _is_template(source[name]):
                record[part][name] = source[name]
    return record


def last_applied(deployment: Entry, mark: Entry | None, released: Collection[str]) -> Entry:
    """Return the parameters and schedules that the last deploy applied to a deployment.

    If the applied parameters or schedules are unknown, they are omitted from the result. Every difference between the
    definition and the server then counts as a user's edit.

    `prefect deploy` does not record what it applied. `released` holds the checksums of the prefect.yaml files that
    Tiering has shipped. If the server's values match one of those files, they count as unedited.
    """
    if mark:
        return dict(mark.get(APPLIED, {}))

    def is_released(key: str, value: object) -> bool:
        return any(checksums.split()[KEYS.index(key)] == checksum_of(value) for checksums in released)

    applied = {}
    if is_released("parameters", deployment["parameters"]):
        applied["parameters"] = deployment["parameters"]
    file_schedules = [_to_file_schedule(schedule) for schedule in deployment["schedules"]]
    orders = itertools.islice(itertools.permutations(file_schedules), 24)  # the server does not keep the file's order
    if any(is_released("schedules", list(order)) for order in orders):
        applied["schedules"] = {schedule["slug"]: _stored_schedule(schedule) for schedule in deployment["schedules"]}
    return applied


def merge_deployment(
    entry: Entry, deployment: Entry, applied: Entry, created: Mapping[str, bool], names: Collection[str]
) -> MergedDeployment:
    """Merge a deployment's definition with the edits that users have made on the Prefect server.

    Args:
        created: Maps the slug of each schedule that Tiering has created to whether it was defined as active.
        names: The names of the flow's parameters.
    """
    merged = MergedDeployment(dict(entry.get("parameters") or {}), [])
    _merge_parameters(merged, deployment["parameters"] or {}, applied.get("parameters"), names)
    _merge_schedules(merged, entry["schedules"], deployment["schedules"], applied.get("schedules", {}), created)
    for schedule in deployment["schedules"]:
        if None in schedule["parameters"].values():  # the UI's dialog adds them unasked; runs would ignore them
            overrides = _stored_schedule(schedule)["parameters"]
            if not any(spec["slug"] == schedule["slug"] for spec in merged.schedules):
                merged.updates.setdefault(schedule["id"], {})["parameters"] = overrides
    return merged


def _merge_parameters(
    merged: MergedDeployment, on_server: Entry, applied: Entry | None, names: Collection[str]
) -> None:
    """Copy the parameter values that a user has edited on the server into `merged`.

    A cleared value is not treated as an edit, because a deployment for one data class would then cover all classes.
    """
    defined = _as_json(merged.parameters)
    for name, value in sorted(on_server.items()):
        if name not in names or is_empty(value) or value == defined.get(name):
            continue
        is_template = _is_template(defined.get(name))
        default = UNKNOWN if is_template else None
        before = UNKNOWN if applied is None else applied.get(name, default)
        if value == before or (is_template and before is UNKNOWN):
            continue
        merged.parameters[name] = value
        is_conflict = before is not UNKNOWN and not is_template and before != defined.get(name)
        merged.edits.append(
            KeptEdit("parameter", name, _format_value(value), _format_value(defined.get(name)), is_conflict)
        )


def _merge_schedules(
    merged: MergedDeployment, specs: list[Entry], on_server: list[Entry], applied: Entry, created: Mapping[str, bool]
) -> None:
    by_slug = {schedule["slug"]: schedule for schedule in on_server}
    unnamed = [_stored_schedule(schedule) for schedule in on_server if schedule["slug"] is None]
    has_none_left = bool(created) and by_slug.keys().isdisjoint(created)
    for schedule in specs:
        slug = schedule["slug"]
        defined = _defined_schedule(schedule)
        before = applied.get(slug, UNKNOWN)
        remote = by_slug.get(slug)
        is_conflict = slug not in created or (defined is not None and before not in (UNKNOWN, defined))
        label = _show_schedule(defined or {"schedule": schedule, "parameters": schedule.get("parameters")})
        is_active = schedule.get("active") is not False
        if remote is None:
            may_lack_slug = defined in unnamed or (defined is None and before is UNKNOWN and bool(unnamed))
            if (slug in created or has_none_left) and not may_lack_slug:  # a new slug must not re-arm a purge either
                merged.edits.append(KeptEdit("schedule", slug, "deleted", label, is_conflict))
            else:
                merged.schedules.append(schedule)
            continue
        stored = _stored_schedule(remote)
        is_unedited = stored in (defined, before) or (defined is None and before is UNKNOWN)
        is_switched_on = remote["active"] and not is_active and created.get(slug) is False
        if is_unedited and not is_switched_on:
            merged.schedules.append(schedule)
            continue
        label += "" if is_active else ", inactive"
        merged.edits.append(KeptEdit("schedule", slug, _show_schedule(stored), label, is_conflict))
        if is_active != created.get(slug, is_active):
            merged.updates[remote["id"]] = {"active": is_active}
    for slug in sorted(created.keys() & by_slug.keys() & applied.keys() - {spec["slug"] for spec in specs}):
        if (stored := _stored_schedule(by_slug[slug])) != applied[slug]:  # neither side loses: it stays, but paused
            merged.edits.append(KeptEdit("schedule", slug, f"{_show_schedule(stored)}, now paused", "none", True))
            merged.updates[by_slug[slug]["id"]] = {"active": False}


def _defined_schedule(schedule: Entry) -> Entry | None:
    """Convert a prefect.yaml schedule to the form of `_stored_schedule`, or None if it is not a plain cron."""
    if "cron" not in schedule or _is_template(schedule):
        return None
    times = {"cron": schedule["cron"], "timezone": schedule.get("timezone"), "day_or": schedule.get("day_or", True)}
    return _stored_schedule({"schedule": times, "parameters": _as_json(schedule.get("parameters") or {})})


def _stored_schedule(schedule: Entry) -> Entry:
    """Return the timing and non-null parameters of a schedule on the server, ignoring whether it is paused."""
    parameters = {name: value for name, value in schedule["parameters"].items() if value is not None}
    return {"schedule": schedule["schedule"], "parameters": parameters}


def _to_file_schedule(schedule: Entry) -> Entry:
    """Convert a schedule from the server's format to the format of a shipped prefect.yaml."""
    times = {key: schedule["schedule"].get(key) for key in ("cron", "timezone")}
    parameters = {"parameters": schedule["parameters"]} if schedule["parameters"] else {}
    return times | {"slug": schedule["slug"]} | parameters


def _show_schedule(schedule: Entry) -> str:
    times = schedule["schedule"]
    words = [times.get("cron"), times.get("rrule"), times.get("interval") and f"every {times['interval']} s"]
    words += [times.get("timezone"), times.get("day_or") is False and "(day and weekday)"]
    words += [f"{name}={_format_value(value)}" for name, value in sorted((schedule["parameters"] or {}).items())]
    return " ".join(str(word) for word in words if word)


def _format_value(value: object) -> str:
    return json.dumps(value, ensure_ascii=False, default=str)


def _as_json(values: Entry) -> Entry:
    return dict(json.loads(_format_value(values)))  # YAML has dates


def _is_template(value: object) -> bool:
    return "{{" in _format_value(value)
