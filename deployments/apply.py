"""Configure the Prefect server for this project: `python -m deployments.apply PROJECT [--reconcile]`. Idempotent.

Applies the work pool, concurrency limits, automations and deployments. Prefect's settings come from the environment.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shlex
import subprocess
import sys
import tempfile
import zoneinfo
from pathlib import Path
from uuid import UUID

import yaml
from prefect.client.orchestration import PrefectClient, get_client
from prefect.client.schemas.actions import WorkPoolCreate, WorkPoolUpdate
from prefect.client.schemas.filters import (
    FlowRunFilter,
    FlowRunFilterParentFlowRunId,
    FlowRunFilterState,
    FlowRunFilterStateType,
    WorkPoolFilter,
    WorkPoolFilterName,
)
from prefect.client.schemas.objects import FlowRun, StateType
from prefect.events.schemas.automations import AutomationCore
from prefect.exceptions import ObjectNotFound
from prefect.states import Crashed
from prefect.workers.process import ProcessWorker

from deployments.definitions import Entry, apply_deployments, is_plain, read_all
from deployments.derive import derive
from tiering.context import load_policies
from tiering.errors import SettingsError
from tiering.launch import PROJECT, command_of
from tiering.settings import find_policies, load_settings

POOL = "local"

UNFINISHED = [StateType.RUNNING, StateType.PENDING, StateType.CANCELLING]


async def apply_pool(client: PrefectClient, project: Path) -> None:
    """Create or update the process work pool.

    With our command, a run dies with its worker, and Prefect skips a Python process that only resolves the working
    directory, which saves two seconds per run. The command is not a job variable, so a run cannot override it.
    """
    template = ProcessWorker.get_default_base_job_template()
    properties = template["variables"]["properties"]
    del properties["command"]
    template["job_configuration"]["command"] = shlex.join(command_of("deployments.engine"))
    properties["working_dir"]["default"] = str(project)
    try:
        await client.read_work_pool(POOL)
        await client.update_work_pool(POOL, WorkPoolUpdate(base_job_template=template))
    except ObjectNotFound:
        await client.create_work_pool(WorkPoolCreate(name=POOL, type="process", base_job_template=template))


async def reconcile(client: PrefectClient) -> int:
    """Mark the pool's unfinished flow runs and their subflows as Crashed; return how many there were.

    Call it only while the pool has no worker, so that none of these runs can still be alive.
    """
    unfinished = FlowRunFilter(state=FlowRunFilterState(type=FlowRunFilterStateType(any_=UNFINISHED)))
    pool = WorkPoolFilter(name=WorkPoolFilterName(any_=[POOL]))
    todo: list[FlowRun] = await client.read_flow_runs(flow_run_filter=unfinished, work_pool_filter=pool)
    count = 0
    while todo:
        for run in todo:
            message = "The worker exited before the run finished; detected at startup."
            await client.set_flow_run_state(run.id, Crashed(message=message), force=True)
        count += len(todo)
        parents = FlowRunFilterParentFlowRunId(any_=[run.id for run in todo])
        children = unfinished.model_copy(update={"parent_flow_run_id": parents})
        todo = await client.read_flow_runs(flow_run_filter=children)
    return count


async def prune_schedules(client: PrefectClient, deployments: list[Entry]) -> None:
    """Delete the schedules that are no longer in prefect.yaml; deploying keeps those that have a slug.

    The other schedules are not touched, so one that was paused in the UI stays paused.
    """
    # The entrypoint is part of the key: deployments of several flows share a name, and the server may be shared.
    wanted = {
        (entry["entrypoint"], entry["name"]): {one.get("slug") for one in entry.get("schedules") or []}
        for entry in deployments
    }
    for deployment in await read_all(client, "deployments"):
        slugs = wanted.get((deployment["entrypoint"], deployment["name"]))
        for schedule in deployment["schedules"]:
            if slugs is not None and schedule["slug"] not in slugs:
                await client.delete_deployment_schedule(UUID(deployment["id"]), UUID(schedule["id"]))


async def apply_automations(client: PrefectClient, file: Path) -> None:
    """Create the file's automations, or update those of the same name."""
    document = yaml.safe_load(file.read_text()) or []
    for entry in document["automations"] if isinstance(document, dict) else document:
        automation = AutomationCore.model_validate(entry)
        present = await client.read_automations_by_name(automation.name)
        if present:
            await client.update_automation(present[0].id, automation)
        else:
            await client.create_automation(automation)


def policy_file() -> Path:
    """Return the policy file that the flows will read, or the project's own if no servers are configured."""
    try:
        return load_settings().policies
    except SettingsError:
        return find_policies()


def limits() -> dict[str, int]:
    """Return the global concurrency limits: one flow run per dataset. Correctness rests on the ledger's lease."""
    datasets = load_policies(policy_file()).datasets
    return {f"tiering-{dataset.name}": 1 for dataset in datasets if dataset.state == "moves"}


async def apply_all(project: Path, document: Entry, with_reconcile: bool) -> list[str] | None:
    """Apply everything; return the changed deployments, or None if they need `prefect deploy`."""
    entries = document["deployments"]
    async with get_client() as client:
        await apply_pool(client, project)
        if with_reconcile:
            print(f"flow runs left by a dead worker: {await reconcile(client)}", file=sys.stderr)
        await prune_schedules(client, entries)
        for name, limit in limits().items():
            await client.upsert_global_concurrency_limit_by_name(name, limit)
        own = project / "deployments" / "automations.yaml"
        await apply_automations(client, own if own.exists() else Path(PROJECT, "deployments", "automations.yaml"))
        return await apply_deployments(client, entries, project) if is_plain(document) else None


def main() -> int:
    """Apply everything, and print the number of changed deployments as the last line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("project", type=Path)
    parser.add_argument("--reconcile", action="store_true", help="mark unfinished runs as Crashed; stop workers first")
    options = parser.parse_args()
    project = options.project.resolve()
    os.chdir(project)
    zoneinfo.reset_tzpath(())  # as in `bringup.SERVER_TUNING`
    derived = derive(project)
    document = derived.document
    print(*derived.notes, sep="\n")
    changed = asyncio.run(apply_all(project, document, options.reconcile))
    if changed is None:
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
            yaml.safe_dump(document, file)
            command = command_of("prefect", "--no-prompt", "deploy", "--all", "--prefect-file", file.name)
            return subprocess.run(command, check=False).returncode
    print(f"{len(changed)} of {len(document.get('deployments') or [])} changed")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
