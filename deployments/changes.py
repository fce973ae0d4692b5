"""Plan a deploy: list the changes that make the Prefect server match the project's deployments and automations.

This module only compares and plans. apply.py carries out the changes.
"""

from __future__ import annotations

import asyncio
import copy
import fnmatch
import logging
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property
from pathlib import Path
from typing import Any
from urllib.parse import quote

from prefect.client.schemas.schedules import CronSchedule
from prefect.flows import Flow, load_flow_from_entrypoint
from prefect.workers.process import ProcessWorker
from pydantic import ValidationError

from deployments import automations, definitions, forms, merge, ownership
from deployments.definitions import Request
from deployments.edits import CHECKSUMS, checksum_of, key_of
from deployments.merge import MergedDeployment
from deployments.ownership import InstallationIdentity
from deployments.runs import read_runs
from deployments.runtime import backup_queue
from tiering import errors
from tiering.config.prefect_api import TAG, UNFINISHED, Entry, PrefectServer, read_mark
from tiering.launch import PROJECT, command_of
from tiering.model import Policies
from tiering.policy.reader import read_yaml
from tiering.settings import read_text
from tiering.upgrade.readers import prefect_objects

CREATED = "created"
CHANGED = "changed"
REMOVED = "removed"
UNCHANGED = "unchanged"
LEFT = "left"
CONFLICT = "conflict"
INVENTORY = "tiering_deployments"
"""The Prefect variable that lists the deployments Tiering has created, as checksums of their names.

It lets a deploy notice that a user has deleted a deployment.
"""
INVENTORY_MAX = 700
"""The maximum number of checksums in INVENTORY, because Prefect limits a variable to 5,000 characters."""
SHIPPED_FILE = "prefect.yaml"
COMMAND = shlex.join(command_of(ownership.ENGINE))


@dataclass(frozen=True)
class ServerChange:
    """A planned change to one object on the Prefect server, with the API requests that make it.

    The object is a pool, deployment, parameter, schedule, concurrency limit or automation.
    """

    kind: str
    name: str
    action: str
    detail: str = ""
    requests: list[Request] = field(default_factory=list, repr=False)


@cache
def load_flow(entrypoint: str) -> Flow[..., Any]:
    """Import and return the flow at a deployment's entrypoint. Raises SettingsError if it cannot be imported."""
    try:
        return load_flow_from_entrypoint(entrypoint)
    except Exception as exc:  # the module may be a user's, and raise anything
        raise errors.SettingsError(
            "load the flow", entrypoint, str(exc), "Correct the flow's code, or its entrypoint in prefect.yaml."
        ) from exc


def deployment_name_of(entry: Entry) -> str:
    """Return `flow/deployment` for an entry of prefect.yaml."""
    return f"{load_flow(entry['entrypoint']).name}/{entry['name']}"


@cache
def shipped_slugs() -> dict[str, list[str]]:
    """Return the schedule slugs of each deployment in the prefect.yaml that Tiering ships.

    A deployment of which only the checksums are known is included, with no slugs.
    """
    shipped = read_yaml(read_text(Path(PROJECT, SHIPPED_FILE))) or {}
    slugs = {}
    for entry in shipped.get("deployments") or []:
        slugs[key_of(entry)] = [schedule.get("slug") for schedule in entry.get("schedules") or []]
    return {key: [] for key in released_checksums()} | slugs


@cache
def released_checksums() -> dict[str, list[str]]:
    """Return, for each deployment, the checksums of its definition in every released prefect.yaml."""
    shipped = read_yaml(read_text(Path(PROJECT, SHIPPED_FILE))) or {}
    by_key: dict[str, list[str]] = {}
    for release in (*prefect_objects.read_released_checksums(), shipped.get(CHECKSUMS) or {}):
        for key, checksums in release.items():
            by_key.setdefault(key, []).append(checksums)
    return by_key


class ServerSurvey:
    """A snapshot of the Prefect server's work pools, deployments, automations and concurrency limits."""

    def __init__(self, server: PrefectServer) -> None:
        self.server = server
        self.pools = {pool["name"]: pool for pool in server.read_all("work_pools")}
        self.our_pools = {name for name, pool in self.pools.items() if ownership.is_our_pool(pool)}
        flows = {flow["id"]: flow["name"] for flow in server.read_all("flows")}
        self.deployments = {
            f"{flows.get(deployment['flow_id'])}/{deployment['name']}": deployment
            for deployment in server.read_all("deployments")
        }
        self.automations = server.read_all("automations")
        self.inventory = server.find("/variables/name", INVENTORY)
        self.limits = {limit["name"]: limit for limit in server.read_all("v2/concurrency_limits")}

    def our_keys(self) -> set[str]:
        """Return the keys of Tiering's deployments on the server, including those without a mark."""
        return {
            key_of(deployment)
            for deployment in self.deployments.values()
            if read_mark(deployment)
            or ownership.is_our_unmarked_deployment(
                deployment, None, key_of(deployment) in shipped_slugs(), self.our_pools
            )
        }


@dataclass
class DeployPlan:
    """Computes the changes that make a Prefect server match a project's deployment definitions.

    Attributes:
        document: The wanted deployments, in the format of prefect.yaml.
        variables: Environment variables to pass to every flow run.
        policies: The policy file, whose datasets are offered as choices in the flows' parameter forms.
        reset: Patterns of the deployments whose edits in the Prefect UI are discarded.
    """

    found: ServerSurvey
    installation: InstallationIdentity
    pool: str
    document: Entry
    variables: dict[str, str]
    policies: Policies | None = None
    reset: Sequence[str] = ()

    @cached_property
    def project(self) -> Path:
        return Path(self.installation.directory)

    @cached_property
    def entries(self) -> dict[str, Entry]:
        """The deployments to create or update, by name, with Tiering's ownership mark and schedule slugs added."""
        return {
            deployment_name_of(entry): self._complete_entry(entry) for entry in self.document.get("deployments") or []
        }

    @cached_property
    def our_deployments(self) -> dict[str, Entry]:
        """Our deployments on the server, by name."""
        return {
            name: deployment
            for name, deployment in self.found.deployments.items()
            if read_mark(deployment)
            or ownership.is_our_unmarked_deployment(
                deployment, self.entries.get(name), key_of(deployment) in shipped_slugs(), self.found.our_pools
            )
        }

    @cached_property
    def merged(self) -> dict[str, MergedDeployment]:
        """The parameters and schedules to apply to each deployment, after merging in the edits that users made in
        Prefect.
        """
        return {name: self._merge(name, entry) for name, entry in self.entries.items()}

    def _merge(self, name: str, entry: Entry) -> MergedDeployment:
        deployment = self.our_deployments.get(name)
        names = load_flow(entry["entrypoint"]).parameters.properties
        defined = dict.fromkeys((schedule["slug"] for schedule in entry["schedules"]), True)
        if any(fnmatch.fnmatchcase(name, pattern) for pattern in self.reset) or not (
            deployment or self._was_deleted(name)
        ):
            return MergedDeployment(entry.get("parameters") or {}, entry["schedules"])
        if deployment is None:  # it returns, but its schedules stay deleted
            return merge.merge_deployment(entry, {"parameters": {}, "schedules": []}, {}, defined, names)
        applied = merge.last_applied(
            deployment, read_mark(deployment), released_checksums().get(key_of(deployment), [])
        )
        if mark := read_mark(deployment):
            created = mark["schedules"]
        elif "schedules" in applied:
            created = dict.fromkeys(applied["schedules"], True)
        else:  # nothing says which schedules it had, so a missing one may have been deleted
            created = {schedule["slug"]: schedule.get("active") is not False for schedule in entry["schedules"]}
        return merge.merge_deployment(entry, deployment, applied, created, names)

    def _was_deleted(self, name: str) -> bool:
        """Return whether a deployment that is missing from the server was created earlier and deleted by a user.

        If all of Tiering's deployments were deleted, the deploy starts afresh and this returns False.
        """
        inventory = self.found.inventory
        return bool(self.our_deployments and inventory and checksum_of(name) in str(inventory["value"]).split())

    @cached_property
    def automations(self) -> list[Entry]:
        return automations.read_automations(self.project)

    def _complete_entry(self, entry: Entry) -> Entry:
        specs = entry.get("schedules") or [spec for spec in [entry.get("schedule")] if spec]
        stem = re.sub(r"[^a-z0-9]+", "-", deployment_name_of(entry).lower())
        schedules = [spec | {"slug": spec.get("slug") or f"{stem}-{at}"} for at, spec in enumerate(specs, 1)]
        pool = entry["work_pool"]
        variables = dict(pool.get("job_variables") or {})
        server_pool = self.found.pools.get(pool["name"])
        if server_pool and server_pool["type"] == "process" and pool["name"] not in self.found.our_pools:
            # Its workers may run in another virtual environment and directory.
            properties = server_pool["base_job_template"].get("variables", {}).get("properties", {})
            defaults = {"command": COMMAND, "working_dir": str(self.project)}
            variables = {key: value for key, value in defaults.items() if key in properties} | variables
        pool = self._with_backup_queue(entry)
        if self.variables:
            variables["env"] = self.variables | (variables.get("env") or {})
        variables[TAG] = {
            "version": 2,
            "deployment": entry["name"],
            "directory": self.installation.directory,
            "lake": self.installation.lake,
            "pool": self.pool,
            "schedules": {spec["slug"]: spec.get("active") is not False for spec in schedules},
            merge.APPLIED: merge.record_definition(entry | {"schedules": schedules}),
        }
        fields = {key: value for key, value in entry.items() if key != "schedule"}
        return fields | {"schedules": schedules, "work_pool": pool | {"job_variables": variables}}

    def _with_backup_queue(self, entry: Entry) -> Entry:
        """Return an entry's `work_pool` settings, with backup flows assigned to the backup queue.

        The queue is assigned only in Tiering's own pool, and only if the user has not chosen another queue.
        """
        pool: Entry = entry["work_pool"]
        is_ours = pool["name"] in self.found.our_pools or pool["name"] not in self.found.pools
        queue = self.found.deployments.get(deployment_name_of(entry), {}).get("work_queue_name")
        is_unassigned = not pool.get("work_queue_name") and queue in (None, "default", backup_queue.QUEUE)
        if is_ours and is_unassigned and entry["entrypoint"].startswith(backup_queue.FLOWS):
            return pool | {"work_queue_name": backup_queue.QUEUE}
        return pool

    def our_schedules(self, name: str) -> dict[str, bool]:
        """Return the slugs of the schedules that Tiering manages in a deployment, and whether each was defined as
        active.

        Schedules that a user has edited are excluded, because Tiering no longer changes them.
        """
        deployment = self.our_deployments[name]
        slugs = ownership.our_schedules(
            deployment, [] if read_mark(deployment) else shipped_slugs().get(key_of(deployment), [])
        )
        edited_slugs = {edit.name for edit in self.merged[name].edits if edit.kind == "schedule"}
        return {slug: is_active for slug, is_active in slugs.items() if slug not in edited_slugs}

    def schedule_updates(self, name: str) -> list[Request]:
        """Build the PATCH requests for the few fields that must change in schedules that a user has edited or added."""
        path = f"/deployments/{self.our_deployments[name]['id']}/schedules"
        return [("PATCH", f"{path}/{schedule}", body) for schedule, body in self.merged[name].updates.items()]

    def describe_form(self, name: str, parameters: Entry) -> Entry:
        """Return the API fields for a deployment's parameter form. Only Tiering's flows get lists of choices."""
        entry = self.entries[name]
        is_shipped = key_of(entry).partition("/")[0] in {key.partition("/")[0] for key in shipped_slugs()}
        return forms.describe_form(load_flow(entry["entrypoint"]), parameters, self.policies if is_shipped else None)

    def require_deployable(self, take_over: bool) -> None:
        """Raise an error if the deploy would harm another project's Prefect objects, or would fail halfway.

        Raises:
            AlreadyExists: a name is taken, or another installation has deployed to this server.
            SettingsError: a pool is missing, or a schedule is invalid.
            BadArgument: a deployment to reset does not exist.
        """
        where = "deploy to", self.found.server.address
        for pattern in self.reset:
            if not fnmatch.filter(self.entries, pattern):
                hint = "Write flow/deployment as `tiering schedules` lists it, or a pattern such as 'expire/*'."
                raise errors.BadArgument("reset", pattern, "there is no such deployment", hint)
        other_owners = [
            owner
            for owner in map(ownership.installation_of, self.our_deployments.values())
            if not owner.may_equal(self.installation)
        ]
        if other_owners and not take_over:
            their_dir = other_owners[0]
            cause = (
                f"the server has the deployments of the installation in {their_dir}, but this installation is in "
                f"{self.installation}"
            )
            hint = (
                "Each installation needs its own server or workspace. If you have moved the installation, run "
                "`tiering deploy --take-over`."
            )
            raise errors.AlreadyExists(*where, cause, hint)
        clashes = [
            f"deployment {name}"
            for name in self.entries
            if name in self.found.deployments.keys() - self.our_deployments
        ]
        for automation in self.automations:
            if any(
                rule["name"] == automation["name"] for rule in self.found.automations
            ) and not self._find_our_automation(automation):
                clashes.append(f"automation {automation['name']}")
        if clashes:
            cause = f"another project already uses the {', the '.join(clashes)}; nothing was changed"
            raise errors.AlreadyExists(
                *where, cause, "Rename or delete these objects in Prefect, or use another server or workspace."
            )
        for name, entry in self.entries.items():
            if (pool := entry["work_pool"]["name"]) not in (self.pool, *self.found.pools):
                cause = f"{name} is assigned to the work pool {pool}, which does not exist"
                raise errors.SettingsError(*where, cause, "Create the pool, or correct prefect.yaml.")
            for schedule in entry["schedules"] if definitions.is_plain_document({"deployments": [entry]}) else ():
                try:
                    CronSchedule(cron=schedule["cron"], timezone=schedule.get("timezone"))
                except ValidationError as exc:
                    cause = f"the schedule {schedule['slug']} of {name} is invalid: {exc.errors()[0]['msg']}"
                    raise errors.SettingsError(*where, cause, "Correct prefect.yaml.") from exc

    def pool_changes(self) -> list[ServerChange]:
        """Return the changes that create the work pool, or update the command and directory of Tiering's pool.

        The pool's command is Tiering's own launcher for flow runs. The launcher makes a run die with its worker. It
        also saves two seconds per run, because Prefect need not start an extra Python process to resolve the working
        directory. The command is not a job variable, so a run cannot override it.
        """
        changes = []
        for name in sorted({entry["work_pool"]["name"] for entry in self.entries.values()}):
            pool = self.found.pools.get(name)
            if pool and name not in self.found.our_pools:
                changes.append(
                    ServerChange(
                        "work pool", name, LEFT, f"not created by Tiering: used as it is, of type {pool['type']}"
                    )
                )
                continue
            template = copy.deepcopy(
                pool["base_job_template"] if pool else ProcessWorker.get_default_base_job_template()
            )
            properties = template["variables"]["properties"]
            properties.pop("command", None)
            properties.setdefault("working_dir", {"type": "string"})["default"] = str(self.project)
            template["job_configuration"]["command"] = COMMAND
            body: Entry = {"base_job_template": template}
            if not pool:
                body |= {"name": name, "type": "process", "description": ownership.POOL_DESCRIPTION}
                changes.append(
                    ServerChange("work pool", name, CREATED, "of type process", [("POST", "/work_pools/", body)])
                )
            elif template != pool["base_job_template"]:
                update: Request = ("PATCH", f"/work_pools/{quote(name)}", body)
                changes.append(ServerChange("work pool", name, CHANGED, "command and directory", [update]))
            else:
                changes.append(ServerChange("work pool", name, UNCHANGED))
            queues = f"/work_pools/{quote(name)}/queues"
            if not (pool and self.found.server.find(queues, backup_queue.QUEUE)):
                create: Request = ("POST", queues, {"name": backup_queue.QUEUE, "priority": 1})
                changes.append(ServerChange("work queue", f"{name} {backup_queue.QUEUE}", CREATED, "", [create]))
        return changes

    def deployment_changes(self) -> list[ServerChange]:
        """Return the API changes that create or update deployments.

        These changes are used when prefect.yaml is simple enough to be deployed without `prefect deploy`. The request
        for a new deployment lacks the flow's ID, which `send_changes` adds.
        """
        version = _infer_version()
        changes = []
        for name, entry in self.entries.items():
            flow = load_flow(entry["entrypoint"])
            deployment = self.our_deployments.get(name)
            merged = self.merged[name]
            definition = entry | {"parameters": merged.parameters}
            spec = definitions.describe_deployment(definition, flow, self.project, self.document.get("pull"))
            spec |= self.describe_form(name, spec["parameters"])
            spec |= {"version": version} if version else {}
            if deployment is None:
                schedules = [
                    definitions.describe_schedule(schedule) | {"active": schedule.get("active") is not False}
                    for schedule in merged.schedules
                ]
                body = spec | {"name": entry["name"], "schedules": schedules}
                changes.append(ServerChange("deployment", name, CREATED, "", [("POST", "/deployments/", body)]))
                continue
            # The schedules go first, because the deployment's mark records which of them are ours.
            requests = definitions.schedule_requests(deployment, merged.schedules, self.our_schedules(name))
            requests += self.schedule_updates(name)
            fields = definitions.differing_fields(deployment, spec)
            detail = ", ".join([*fields, *(["schedules"] if requests else [])])
            requests += [("PATCH", f"/deployments/{deployment['id']}", spec)] if fields else []
            changes.append(ServerChange("deployment", name, CHANGED if requests else UNCHANGED, detail, requests))
        return changes

    def kept_edits(self) -> list[ServerChange]:
        """List the parameters and schedules that somebody has edited or deleted in our deployments."""
        return [
            ServerChange(edit.kind, f"{name} {edit.name}", CONFLICT if edit.is_conflict else LEFT, edit.detail)
            for name, merged in self.merged.items()
            for edit in merged.edits
        ]

    def kept_pauses_and_additions(self) -> list[ServerChange]:
        """List the deployments and schedules that users have paused or added in Prefect, which a deploy leaves as they
        are.
        """
        changes = []
        for name, merged in self.merged.items():
            if deployment := self.our_deployments.get(name):
                slugs = {*self.our_schedules(name), *(edit.name for edit in merged.edits)}
                pairs = definitions.match_schedules(deployment, merged.schedules, self.our_schedules(name))
                paused = [spec["slug"] for spec, _, is_on in pairs if not is_on and spec.get("active") is not False]
                matched = [remote for _, remote, _ in pairs]
                added = [spec for spec in deployment["schedules"] if spec not in matched and spec["slug"] not in slugs]
                changes += [ServerChange("deployment", name, LEFT, "paused")] if deployment["paused"] else []
                changes += [ServerChange("schedule", f"{name} {slug}", LEFT, "paused") for slug in paused]
                changes += [
                    ServerChange("schedule", f"{name} {spec['slug'] or spec['id']}", LEFT, "not created by Tiering")
                    for spec in added
                ]
        return changes

    def removals(self) -> list[ServerChange]:
        """Return the changes that delete Tiering's obsolete deployments and their scheduled runs.

        A deployment with a run in progress only loses its schedules, because deleting it would remove the run's
        concurrency slot.
        """
        changes = []
        for name in sorted(self.our_deployments.keys() - self.entries.keys()):
            deployment = self.our_deployments[name]
            path = f"/deployments/{self.our_deployments[name]['id']}"
            runs = read_runs(self.found.server, [deployment], ["SCHEDULED", "PAUSED", *UNFINISHED])
            scheduled_runs = [run for run in runs if run["state_type"] == "SCHEDULED"]
            requests: list[Request] = [
                ("DELETE", f"{path}/schedules/{spec['id']}", None) for spec in deployment["schedules"]
            ]
            requests += [("DELETE", f"/flow_runs/{run['id']}", None) for run in scheduled_runs]
            if len(scheduled_runs) < len(runs):
                if mark := read_mark(
                    deployment
                ):  # or its schedules would count as deleted by a person, should it return
                    variables = deployment["job_variables"] | {TAG: mark | {"schedules": {}}}
                    requests.append(("PATCH", path, {"job_variables": variables}))
                detail = "no longer defined: unscheduled now, and removed by a deploy after its run has ended"
                changes.append(ServerChange("deployment", name, CHANGED, detail, requests))
            else:
                requests.append(("DELETE", path, None))
                changes.append(ServerChange("deployment", name, REMOVED, "no longer defined", requests))
        return changes

    def inventory_changes(self) -> tuple[list[ServerChange], list[ServerChange]]:
        """Return two lists of updates to the Prefect variable that records which deployments Tiering has created.

        The first list is sent before the deployments are changed, and the second list afterwards. If the server has
        none of Tiering's deployments, the first list empties the variable. Otherwise, after an interrupted deploy, the
        deployments not yet created would look as if a user had deleted them. A variable with the same name (INVENTORY)
        but without Tiering's tag belongs to someone else, and is not changed.
        """

        def change(method: str, path: str, value: str) -> list[ServerChange]:
            body = {"name": INVENTORY, "value": value, "tags": [TAG]}
            return [ServerChange("variable", INVENTORY, CHANGED, "", [(method, path, body)])]

        variable = self.found.inventory
        value = " ".join(sorted(map(checksum_of, self.entries))[:INVENTORY_MAX])
        if variable is None:
            return [], change("POST", "/variables/", value)
        path = f"/variables/{variable['id']}"
        if TAG not in variable["tags"] or (self.our_deployments and variable["value"] == value):
            return [], []
        return [] if self.our_deployments else change("PATCH", path, ""), change("PATCH", path, value)

    def limit_removals(self, datasets: list[str]) -> list[ServerChange]:
        """Return the changes that delete the concurrency limits of these datasets that are no longer used.

        Prefect offers no way to mark a limit as Tiering's. To be safe, a limit is kept if it appears after the upgrade,
        or if a user has changed it.
        """
        changes = []
        for name in prefect_objects.list_obsolete_limits(map(read_mark, self.our_deployments.values()), datasets):
            if (limit := self.found.limits.get(name)) and limit["limit"] == 1:
                delete: Request = ("DELETE", f"/v2/concurrency_limits/{limit['id']}", None)
                changes.append(ServerChange("concurrency limit", name, REMOVED, "no longer used", [delete]))
        return changes

    def automation_changes(self, deployments: list[str]) -> list[ServerChange]:
        """Return the changes that create or update the automations.

        The built-in automations are restricted to the runs of the deployments whose IDs are in `deployments`.
        """
        changes = []
        for definition in self.automations:
            name = definition["name"]
            existing = self._find_our_automation(definition)
            body = automations.merge(
                automations.limit_to_deployments(definition, deployments)
                if name in automations.SHIPPED
                else definition,
                existing,
            )
            if existing is None:
                changes.append(ServerChange("automation", name, CREATED, "", [("POST", "/automations/", body)]))
            elif automations.is_same_automation(existing, body):
                changes.append(ServerChange("automation", name, UNCHANGED))
            else:
                changes.append(
                    ServerChange("automation", name, CHANGED, "", [("PUT", f"/automations/{existing['id']}", body)])
                )
            if definition["enabled"] and not body["enabled"]:
                changes.append(ServerChange("automation", name, LEFT, "disabled"))
        return changes

    def _find_our_automation(self, definition: Entry) -> Entry | None:
        namesakes = (rule for rule in self.found.automations if rule["name"] == definition["name"])
        return next((rule for rule in namesakes if ownership.is_our_automation(rule, definition)), None)


def _infer_version() -> str | None:
    """Return the project's Git commit as the deployments' version, or None if it is unavailable.

    This uses a private Prefect module. The version is only a label, so it is no error if that module has changed.
    """
    try:
        from prefect._internal.versioning import get_inferred_version_info

        info = asyncio.run(get_inferred_version_info())
        return info.version if info else None
    except (ImportError, AttributeError, TypeError) as exc:
        logging.getLogger(__name__).warning("the deployments get no Git commit as their version: %s", exc)
        return None
