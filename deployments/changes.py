"""Compare a project with its Prefect server, and list the changes that make them agree. Nothing is changed here."""

from __future__ import annotations

import asyncio
import copy
import re
import shlex
from dataclasses import dataclass, field
from functools import cache, cached_property
from pathlib import Path
from typing import Any
from urllib.parse import quote

from prefect._internal.versioning import get_inferred_version_info
from prefect.client.schemas.schedules import CronSchedule
from prefect.flows import Flow, load_flow_from_entrypoint
from prefect.workers.process import ProcessWorker
from pydantic import ValidationError

from deployments import automations, definitions, ownership
from deployments.definitions import Request
from deployments.edits import key_of
from deployments.ownership import Installation
from deployments.runs import read_runs
from tiering import errors
from tiering.launch import PROJECT, command_of
from tiering.policy.reader import read_yaml
from tiering.prefect_api import TAG, UNFINISHED, Entry, Server, read_mark
from tiering.settings import read_text

CREATED, CHANGED, REMOVED, UNCHANGED, LEFT = "created", "changed", "removed", "unchanged", "left"
COMMAND = shlex.join(command_of(ownership.ENGINE))


@dataclass(frozen=True)
class Change:
    """What happens to one pool, deployment, schedule, concurrency limit or automation."""

    kind: str
    name: str
    action: str
    detail: str = ""
    requests: list[Request] = field(default_factory=list, repr=False)


@cache
def load_flow(entrypoint: str) -> Flow[..., Any]:
    """Import a deployment's flow.

    Raises:
        SettingsError: that is not possible.
    """
    try:
        return load_flow_from_entrypoint(entrypoint)
    except Exception as exc:  # the module may be a user's, and raise anything
        raise errors.SettingsError("load the flow", entrypoint, str(exc), "Correct it, or prefect.yaml.") from exc


def name_of(entry: Entry) -> str:
    """Return `flow/deployment` for an entry of prefect.yaml."""
    return f"{load_flow(entry['entrypoint']).name}/{entry['name']}"


@cache
def shipped_slugs() -> dict[str, list[str]]:
    """Map `key_of` each deployment of the releases and of the shipped prefect.yaml to the slugs in that file."""
    files = ("deployments/released.yaml", "prefect.yaml")
    releases, shipped = (read_yaml(read_text(Path(PROJECT, file))) or {} for file in files)
    slugs = {
        key_of(one): [s.get("slug") for s in one.get("schedules") or []] for one in shipped.get("deployments") or []
    }
    return {key: [] for release in releases.values() for key in release} | slugs


class Survey:
    """What is on the server, read once."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.pools = {pool["name"]: pool for pool in server.read_all("work_pools")}
        self.our_pools = {name for name, pool in self.pools.items() if ownership.is_our_pool(pool)}
        flows = {flow["id"]: flow["name"] for flow in server.read_all("flows")}
        self.deployments = {f"{flows.get(one['flow_id'])}/{one['name']}": one for one in server.read_all("deployments")}
        self.automations = server.read_all("automations")
        self.limits = {limit["name"]: limit for limit in server.read_all("v2/concurrency_limits")}

    def our_keys(self) -> set[str]:
        """Return `key_of` the deployments that have our mark, or that a release created."""
        return {
            key_of(one)
            for one in self.deployments.values()
            if read_mark(one) or ownership.is_unmarked_ours(one, None, key_of(one) in shipped_slugs(), self.our_pools)
        }


@dataclass
class Plan:
    """A project's definitions beside the server's state.

    Attributes:
        document: in the format of prefect.yaml.
        variables: environment variables to pass to every run.
    """

    found: Survey
    installation: Installation
    pool: str
    document: Entry
    variables: dict[str, str]

    @cached_property
    def project(self) -> Path:
        return Path(self.installation.directory)

    @cached_property
    def entries(self) -> dict[str, Entry]:
        """The wanted deployments by name, complete with their mark and slugs."""
        return {name_of(entry): self._complete(entry) for entry in self.document.get("deployments") or []}

    @cached_property
    def ours(self) -> dict[str, Entry]:
        """Our deployments on the server, by name."""
        return {
            name: one
            for name, one in self.found.deployments.items()
            if read_mark(one)
            or ownership.is_unmarked_ours(
                one, self.entries.get(name), key_of(one) in shipped_slugs(), self.found.our_pools
            )
        }

    @cached_property
    def automations(self) -> list[Entry]:
        return automations.read_automations(self.project)

    def _complete(self, entry: Entry) -> Entry:
        given = entry.get("schedules") or [one for one in [entry.get("schedule")] if one]
        stem = re.sub(r"[^a-z0-9]+", "-", name_of(entry).lower())
        schedules = [one | {"slug": one.get("slug") or f"{stem}-{at}"} for at, one in enumerate(given, 1)]
        pool = entry["work_pool"]
        variables, there = dict(pool.get("job_variables") or {}), self.found.pools.get(pool["name"])
        if there and there["type"] == "process" and pool["name"] not in self.found.our_pools:
            # Its workers may run in another virtual environment and directory.
            offered = there["base_job_template"].get("variables", {}).get("properties", {})
            ours = {"command": COMMAND, "working_dir": str(self.project)}
            variables = {key: value for key, value in ours.items() if key in offered} | variables
        if self.variables:
            variables["env"] = self.variables | (variables.get("env") or {})
        variables[TAG] = {
            "version": 2,  # releases up to 0.3.0 wrote none
            "deployment": entry["name"],
            "directory": self.installation.directory,
            "lake": self.installation.lake,
            "pool": self.pool,
            "schedules": {one["slug"]: one.get("active") is not False for one in schedules},
        }
        rest = {key: value for key, value in entry.items() if key != "schedule"}
        return rest | {"schedules": schedules, "work_pool": pool | {"job_variables": variables}}

    def our_schedules(self, name: str) -> dict[str, bool]:
        """Return the slugs that we created in one of our deployments, as `ownership.our_schedules`."""
        found = self.ours[name]
        return ownership.our_schedules(found, [] if read_mark(found) else shipped_slugs().get(key_of(found), []))

    def require_possible(self, take_over: bool) -> None:
        """Refuse what would harm somebody else's objects, or fail halfway.

        Raises:
            AlreadyExists: a name is taken, or another installation has deployed to this server.
            SettingsError: a pool is missing, or a schedule is invalid.
        """
        where = "deploy to", self.found.server.address
        others = [
            one for one in map(ownership.installation_of, self.ours.values()) if not one.may_be(self.installation)
        ]
        if others and not take_over:
            cause = f"it has the deployments of the installation in {others[0]}, and this one is in {self.installation}"
            hint = "Each installation needs its own server or workspace. If it has moved: `tiering deploy --take-over`."
            raise errors.AlreadyExists(*where, cause, hint)
        taken = [f"deployment {name}" for name in self.entries if name in self.found.deployments.keys() - self.ours]
        for wanted in self.automations:
            if any(one["name"] == wanted["name"] for one in self.found.automations) and not self._ours_for(wanted):
                taken.append(f"automation {wanted['name']}")
        if taken:
            cause = f"another project has the {', the '.join(taken)}; nothing was changed"
            raise errors.AlreadyExists(*where, cause, "Rename or delete these, or use another server or workspace.")
        for name, entry in self.entries.items():
            if (pool := entry["work_pool"]["name"]) not in (self.pool, *self.found.pools):
                cause = f"{name} is assigned to the work pool {pool}, which does not exist"
                raise errors.SettingsError(*where, cause, "Create the pool, or correct prefect.yaml.")
            for schedule in entry["schedules"] if definitions.is_plain({"deployments": [entry]}) else ():
                try:
                    CronSchedule(cron=schedule["cron"], timezone=schedule.get("timezone"))
                except ValidationError as exc:
                    cause = f"the schedule {schedule['slug']} of {name} is invalid: {exc.errors()[0]['msg']}"
                    raise errors.SettingsError(*where, cause, "Correct prefect.yaml.") from exc

    def pool_changes(self) -> list[Change]:
        """Create the pool, or update the command and directory of one that we created.

        With our command, a run dies with its worker, and Prefect skips a Python process that only resolves the working
        directory, which saves two seconds per run. The command is not a job variable, so a run cannot override it.
        """
        changes = []
        for name in sorted({entry["work_pool"]["name"] for entry in self.entries.values()}):
            found = self.found.pools.get(name)
            if found and name not in self.found.our_pools:
                changes.append(Change("work pool", name, LEFT, f"not ours: used as it is, of type {found['type']}"))
                continue
            template = copy.deepcopy(
                found["base_job_template"] if found else ProcessWorker.get_default_base_job_template()
            )
            properties = template["variables"]["properties"]
            properties.pop("command", None)
            properties.setdefault("working_dir", {"type": "string"})["default"] = str(self.project)
            template["job_configuration"]["command"] = COMMAND
            body: Entry = {"base_job_template": template}
            if not found:
                body |= {"name": name, "type": "process", "description": ownership.POOL_DESCRIPTION}
                changes.append(Change("work pool", name, CREATED, "of type process", [("POST", "/work_pools/", body)]))
            elif template != found["base_job_template"]:
                update: Request = ("PATCH", f"/work_pools/{quote(name)}", body)
                changes.append(Change("work pool", name, CHANGED, "command and directory", [update]))
            else:
                changes.append(Change("work pool", name, UNCHANGED))
        return changes

    def deployment_changes(self) -> list[Change]:
        """Create and update the deployments of a plain document. A new one's body lacks the id of its flow."""
        version = asyncio.run(get_inferred_version_info())  # the commit, if the project is a Git repository
        changes = []
        for name, entry in self.entries.items():
            flow, found = load_flow(entry["entrypoint"]), self.ours.get(name)
            wanted = definitions.describe_deployment(entry, flow, self.project, self.document.get("pull"))
            wanted |= {"version": version.version} if version else {}
            if found is None:
                schedules = [
                    definitions.describe_schedule(one) | {"active": one.get("active") is not False}
                    for one in entry["schedules"]
                ]
                body = wanted | {"name": entry["name"], "schedules": schedules}
                changes.append(Change("deployment", name, CREATED, "", [("POST", "/deployments/", body)]))
                continue
            # The schedules go first, because the deployment's mark records which of them are ours.
            requests = definitions.schedule_requests(found, entry["schedules"], self.our_schedules(name))
            fields = definitions.differences(found, wanted)
            detail = ", ".join([*fields, *(["schedules"] if requests else [])])
            requests += [("PATCH", f"/deployments/{found['id']}", wanted)] if fields else []
            changes.append(Change("deployment", name, CHANGED if requests else UNCHANGED, detail, requests))
        return changes

    def kept(self) -> list[Change]:
        """List what somebody has paused or added in our deployments."""
        changes = []
        for name, entry in self.entries.items():
            if found := self.ours.get(name):
                slugs = self.our_schedules(name)
                pairs = definitions.match_schedules(found, entry["schedules"], slugs)
                paused = [one["slug"] for one, _, is_on in pairs if not is_on and one.get("active") is not False]
                known = [there for _, there, _ in pairs]
                added = [one for one in found["schedules"] if one not in known and one["slug"] not in slugs]
                changes += [Change("deployment", name, LEFT, "paused")] if found["paused"] else []
                changes += [Change("schedule", f"{name} {slug}", LEFT, "paused") for slug in paused]
                changes += [Change("schedule", f"{name} {one['slug'] or one['id']}", LEFT, "not ours") for one in added]
        return changes

    def removals(self) -> list[Change]:
        """Delete our deployments that are no longer wanted, with their scheduled runs.

        One that is running only loses its schedules: deleting it would take the run's concurrency slot.
        """
        changes = []
        for name in sorted(self.ours.keys() - self.entries.keys()):
            found, path = self.ours[name], f"/deployments/{self.ours[name]['id']}"
            runs = read_runs(self.found.server, [found], ["SCHEDULED", "PAUSED", *UNFINISHED])
            waiting = [run for run in runs if run["state_type"] == "SCHEDULED"]
            requests: list[Request] = [("DELETE", f"{path}/schedules/{one['id']}", None) for one in found["schedules"]]
            requests += [("DELETE", f"/flow_runs/{run['id']}", None) for run in waiting]
            if len(waiting) < len(runs):
                detail = "no longer defined: unscheduled now, and removed by a deploy after its run has ended"
                changes.append(Change("deployment", name, CHANGED, detail, requests))
            else:
                requests.append(("DELETE", path, None))
                changes.append(Change("deployment", name, REMOVED, "no longer defined", requests))
        return changes

    def limit_removals(self, names: list[str]) -> list[Change]:
        """Delete the concurrency limits of these names, when upgrading from a release that created them.

        A limit has no room for a mark. One that appears later, or that somebody has changed, is not ours to delete.
        """
        if all("version" in (read_mark(deployment) or {}) for deployment in self.ours.values()):
            return []
        changes = []
        for name in names:
            if (found := self.found.limits.get(name)) and found["limit"] == 1:
                delete: Request = ("DELETE", f"/v2/concurrency_limits/{found['id']}", None)
                changes.append(Change("concurrency limit", name, REMOVED, "no longer used", [delete]))
        return changes

    def automation_changes(self, deployments: list[str]) -> list[Change]:
        """Create and update the automations; the shipped ones match the runs of the deployments with these ids."""
        changes = []
        for defined in self.automations:
            name, found = defined["name"], self._ours_for(defined)
            body = automations.merge(
                automations.limit_to(defined, deployments) if name in automations.SHIPPED else defined, found
            )
            if found is None:
                changes.append(Change("automation", name, CREATED, "", [("POST", "/automations/", body)]))
            elif automations.is_same(found, body):
                changes.append(Change("automation", name, UNCHANGED))
            else:
                changes.append(Change("automation", name, CHANGED, "", [("PUT", f"/automations/{found['id']}", body)]))
            if defined["enabled"] and not body["enabled"]:
                changes.append(Change("automation", name, LEFT, "disabled"))
        return changes

    def _ours_for(self, wanted: Entry) -> Entry | None:
        named = (one for one in self.found.automations if one["name"] == wanted["name"])
        return next((one for one in named if ownership.is_our_automation(one, wanted)), None)
