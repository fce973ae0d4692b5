"""Create or update Tiering's work pool, deployments and automations on the Prefect server.

This module implements `tiering deploy` and `python -m deployments.apply PROJECT [--reconcile]`. Repeating a deploy is
safe. Objects on the server that do not belong to Tiering are never changed.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
import tempfile
import zoneinfo
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from deployments import definitions, merge
from deployments.changes import CHANGED, CONFLICT, CREATED, DeployPlan, ServerChange, ServerSurvey
from deployments.derive import derive
from deployments.ownership import InstallationIdentity, choose_pool
from deployments.pauses import PauseKeeper
from deployments.runs import reconcile, reconcile_worker
from tiering import errors
from tiering.config.prefect_api import BLOCK, TAG, Entry, PrefectServer, is_reference, read_mark
from tiering.context import load_policies
from tiering.embedded import ServerCommand, inherited_environment, run_tool
from tiering.launch import command_of
from tiering.model.buckets import names_azure
from tiering.model.text import one_line
from tiering.settings import (
    configured_policies,
    is_plain_setting,
    read_block,
    read_variables,
    require_prefect_server,
)


@dataclass(frozen=True)
class DeployResult:
    """The result of a deploy: the work pool, the changes, and `notes` on what the user still has to do.

    `edits` lists the values that a user had changed in Prefect, and that the deploy kept.
    """

    pool: str
    changes: list[ServerChange]
    notes: list[str]
    edits: list[ServerChange] = field(default_factory=list)


def deploy(
    server: PrefectServer,
    pool: str | None = None,
    *,
    dry_run: bool = False,
    take_over: bool = False,
    forward: bool = False,
    reset: Sequence[str] = (),
) -> DeployResult:
    """Deploy the project in the working directory to a Prefect server, and return what was changed.

    Args:
        pool: The work pool. The default is TIERING_PREFECT_POOL, or else the pool of the last deploy.
        take_over: Whether to replace the deployments of another Tiering installation on that server.
        forward: Whether to pass the exported settings on to flow runs, whose workers have an environment of their own.
        reset: Names or patterns of the deployments whose edits in the Prefect UI are discarded.

    Raises:
        AlreadyExists: A name is taken by another project or installation. Nothing has been changed.
    """
    zoneinfo.reset_tzpath(())  # as in `runtime.prefect_settings.SERVER_TUNING`
    project = Path.cwd()
    (lines, exported) = read_variables()
    survey = ServerSurvey(server)
    settings = lines | exported
    default = choose_pool(survey.pools.values(), survey.deployments.values(), if_unused=not forward)
    pool = pool or settings.get("TIERING_PREFECT_POOL") or default
    variables, notes = exported_settings(lines, exported) if forward else ({}, [])
    for name, value in settings.items():
        if name.startswith("TIERING_") and is_reference(value):
            read_block(name, value)  # without the settings, `derive` cannot tell which stores there are
    derived = derive(project, pool, survey.our_keys())
    document = derived.document | {
        "deployments": [resolve_names(entry, server) for entry in derived.document["deployments"]]
    }
    policies = load_policies(configured_policies())
    plan = DeployPlan(
        survey, InstallationIdentity(str(project), lake_of(settings)), pool, document, variables, policies, reset
    )
    plan.require_deployable(take_over)

    is_plain = definitions.is_plain_document(document)
    pools = plan.pool_changes()
    datasets = [dataset.name for dataset in load_policies(configured_policies()).datasets]
    removals = [*plan.removals(), *plan.limit_removals(datasets)]
    if is_plain:
        deployments = plan.deployment_changes()
    else:
        deployments = []
        for name in plan.entries:
            action = CHANGED if name in plan.our_deployments else CREATED
            deployments.append(ServerChange("deployment", name, action, "by `prefect deploy`"))
    if dry_run:
        ids = [plan.our_deployments[name]["id"] if name in plan.our_deployments else name for name in plan.entries]
    else:
        inventory_reset, inventory_update = plan.inventory_changes()
        send_changes(server, [*pools, *inventory_reset, *deployments])
        if not is_plain:
            deploy_with_prefect(plan)
        send_changes(server, [*removals, *inventory_update])
        ids = [entry["id"] for entry in server.read_own_deployments()]
    automations = plan.automation_changes(ids)
    send_changes(server, [] if dry_run else automations)
    if edits := plan.kept_edits():
        name = edits[0].name.rpartition(" ")[0]
        notes.append(
            f"To discard what was set in Prefect, run `tiering deploy --reset {name}`. For all deployments, use "
            "--reset '*'."
        )
    changes = [*pools, *deployments, *edits, *plan.kept_pauses_and_additions(), *removals, *automations]
    return DeployResult(pool, changes, [*derived.notes, *notes], edits)


def send_changes(server: PrefectServer, changes: Iterable[ServerChange]) -> None:
    """Send each change's API requests to the Prefect server, in order."""
    for change in changes:
        for method, path, body in change.requests:
            if path == "/deployments/" and isinstance(body, dict):  # a flow that exists is returned unchanged
                body = body | {"flow_id": server.request("POST", "/flows/", {"name": change.name.split("/")[0]})["id"]}
            try:
                server.request(method, path, body)
            except errors.TieringError as exc:
                if not (method == "DELETE" and isinstance(exc, errors.NotFound)):
                    raise type(exc)(f"deploy the {change.kind}", change.name, exc.cause, exc.hint) from None


def deploy_with_prefect(plan: DeployPlan) -> None:
    """Deploy by running `prefect deploy` on a temporary prefect.yaml.

    The temporary file is written so that the deploy preserves pauses, users' edits, and references to Prefect blocks.
    """
    server = plan.found.server
    entries = []
    for name, definition in plan.entries.items():
        merged = plan.merged[name]
        entry: dict[str, Any] = definition | {"parameters": merged.parameters, "schedules": merged.schedules}
        if deployment := plan.our_deployments.get(name):
            send_changes(server, [ServerChange("deployment", name, CHANGED, "", plan.schedule_updates(name))])
            slugs = plan.our_schedules(name)
            path = f"/deployments/{deployment['id']}/schedules"
            pairs = definitions.match_schedules(deployment, entry["schedules"], slugs)
            slug_by_id = {remote["id"]: spec["slug"] for spec, remote, _ in pairs if remote}
            for remote in deployment["schedules"]:
                if remote["slug"] is None:  # Prefect replaces all schedules unless each has a slug
                    slug = slug_by_id.get(remote["id"], f"added-{remote['id'][:8]}")
                    server.request("PATCH", f"{path}/{remote['id']}", {"slug": slug})
            for remote in definitions.outdated_schedules(deployment, entry["schedules"], slugs):
                server.request("DELETE", f"{path}/{remote['id']}")
            schedules = [spec | {"active": spec.get("active", True) if is_on else False} for spec, _, is_on in pairs]
            entry = entry | {"schedules": schedules} | ({"paused": True} if deployment["paused"] else {})
        entries.append(definitions.hide_blocks(entry))
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "prefect.yaml")
        file.write_text(yaml.safe_dump(plan.document | {"deployments": entries}), encoding="utf-8")
        command = command_of("prefect", "--no-prompt", "deploy", "--all", "--prefect-file", str(file))
        environment = inherited_environment() | dict(server.variables)
        run_tool(ServerCommand("prefect deploy", command, file.with_suffix(".log"), environment, plan.project))
    for name, entry in plan.entries.items():
        if stored := server.find("/deployments/name", name):
            variables = definitions.reveal_blocks(stored["job_variables"])
            last_applied = (
                (read_mark(plan.our_deployments[name]) or {}).get(merge.APPLIED, {})
                if name in plan.our_deployments
                else {}
            )
            variables[TAG][merge.APPLIED] = merge.record_evaluated(entry, plan.merged[name], last_applied, stored)
            form = plan.describe_form(name, stored["parameters"])
            form["enforce_parameter_schema"] &= stored["enforce_parameter_schema"]
            server.request("PATCH", f"/deployments/{stored['id']}", {"job_variables": variables} | form)


def resolve_names(entry: Entry, server: PrefectServer) -> Entry:
    """Evaluate the templates in a deployment's name, entrypoint and work pool, which must be known before deploying.

    Raises:
        SettingsError: A template refers to a variable that is not set, or a schedule is malformed.
    """

    def value_of(match: re.Match[str]) -> str:
        if match[1] == "$":
            return inherited_environment().get(match[2], match[0])
        return str((server.find("/variables/name", match[2]) or {"value": match[0]})["value"])

    def resolve(key: str, text: object) -> str:
        resolved = re.sub(r"\{\{\s*(\$|prefect\.variables\.)([\w-]+)\s*}}", value_of, str(text))
        if "{{" in resolved:
            raise errors.SettingsError(
                "read", "prefect.yaml", f"the {key} {text} refers to a variable that has no value", "Set the variable."
            )
        return resolved

    if any(isinstance(schedule, str) for schedule in entry.get("schedules") or []):
        raise errors.SettingsError(
            "read",
            "prefect.yaml",
            f"a schedule of {entry['name']} is not a mapping",
            "Write each schedule with keys and values, such as `cron: 0 2 * * *`.",
        )
    pool = entry["work_pool"] | {"name": resolve("work pool", entry["work_pool"]["name"])}
    return entry | {key: resolve(key, entry[key]) for key in ("name", "entrypoint")} | {"work_pool": pool}


def exported_settings(lines: dict[str, str], exported: dict[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return the exported TIERING_* variables that flow runs would not find in `.env`, and notes for the user.

    Secrets are not returned. A note lists their names instead.
    """
    settings = {name: value for name, value in sorted(exported.items()) if name.startswith("TIERING_")}
    settings = {name: value for name, value in settings.items() if value != lines.get(name, "")}
    variables = {
        name: value
        for name, value in settings.items()
        if not value or BLOCK.fullmatch(value) or (is_plain_setting(name) and not re.search("://[^/]*@", value))
    }
    if not (secrets := ", ".join(name for name in settings if name not in variables)):
        return variables, []
    return variables, [
        f"Not stored in the deployments: {secrets}. Set them in the worker's environment or in `.env`, or refer to "
        "Secret blocks (docs/optional/your-prefect.md)."
    ]


def lake_of(settings: dict[str, str]) -> str:
    """Return `host/bucket` of the S3 bucket for Parquet files, which tells apart installations that run in containers.

    Return "" for a local endpoint, whose port may change, and for a directory.
    """
    lake, _, endpoint = settings.get("TIERING_LAKE", "").partition("?endpoint=")
    host = re.sub(r"^\w+://([^/]*@)?|[:/].*", "", endpoint or settings.get("TIERING_S3_URL", ""))
    if lake and not lake.startswith("s3://"):
        return lake if names_azure(lake) else ""
    if lake and not host:
        return lake
    bucket = settings.get("TIERING_LAKE_BUCKET", "tiering-lake")
    is_local = host in ("", "127.0.0.1", "localhost")
    return "" if is_local else f"{host}/{lake.removeprefix('s3://').rstrip('/') or bucket}"


def main(arguments: Sequence[str] | None = None) -> int:
    """Deploy the work pool, deployments and automations. Print the number of changed deployments as the last line."""
    parser = argparse.ArgumentParser(prog="python -m deployments.apply", description=__doc__)
    parser.add_argument("project", type=Path)
    parser.add_argument("--pool", help="the work pool; default: TIERING_PREFECT_POOL, or the one last used")
    parser.add_argument(
        "--reconcile", action="store_true", help="mark our unfinished runs as Crashed; stop workers first"
    )
    parser.add_argument(
        "--dead-worker", action="append", default=[], metavar="NAME", help="mark only this worker's runs as Crashed"
    )
    parser.add_argument("--take-over", action="store_true", help="replace the deployments of another installation")
    parser.add_argument("--forward", action="store_true", help="pass exported settings that are not secret to the runs")
    parser.add_argument(
        "--reset", action="append", default=[], metavar="NAME", help="discard this deployment's edits; '*' for all"
    )
    options = parser.parse_args(arguments)
    os.chdir(options.project)
    try:
        with closing(require_prefect_server()) as server:
            server.check()
            pauses = PauseKeeper(lambda text: print(one_line(text)))
            pauses.sync(server)  # a deploy writes back the states that it has read
            result = deploy(
                server, options.pool, take_over=options.take_over, forward=options.forward, reset=options.reset
            )
            pauses.sync(server)  # for the deployments that a restored database lacked
            if options.reconcile:
                print(f"flow runs left by a dead worker: {reconcile(server, result.pool)}", file=sys.stderr)
            for worker in options.dead_worker:
                print(f"flow runs left by {worker}: {reconcile_worker(server, worker)}", file=sys.stderr)
    except errors.TieringError as exc:
        print(exc, file=sys.stderr)
        return 1
    for edit in result.edits:
        verdict = "CONFLICT, kept" if edit.action == CONFLICT else "kept"
        print(one_line(f"{verdict} the {edit.kind} {edit.name}: {edit.detail}"))
    for note in result.notes:
        print(one_line(note))
    actions = [change.action for change in result.changes if change.kind == "deployment" and change.action != "left"]
    print(f"{len(actions) - actions.count('unchanged')} of {len(actions)} changed")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
