"""Compare the deployments of prefect.yaml with those on the server, and apply only the differences.

The result is that of `prefect --no-prompt deploy --all`, which takes four times as long because it redeploys
everything (decision 30). A file with steps, triggers or templates is left to that command.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import yaml
from prefect._internal.versioning import get_inferred_version_info
from prefect.client.orchestration import PrefectClient
from prefect.flows import Flow, load_flow_from_entrypoint
from prefect.utilities.callables import parameter_schema

from tiering.launch import PROJECT

Entry = dict[str, Any]
"""One deployment, in the format of prefect.yaml or of Prefect's API."""

PLAIN = {"name", "description", "tags", "entrypoint", "parameters", "work_pool", "concurrency_limit", "schedules"}
PLAIN_SCHEDULE = {"cron", "timezone", "slug", "parameters", "active"}
PAGE = 200


def find_definitions(project: Path) -> Path:
    """Return the project's prefect.yaml, or ours if it has none or that file belongs to another project."""
    own = project / "prefect.yaml"
    if own.exists() and (yaml.safe_load(own.read_text(encoding="utf-8")) or {}).get("name", "tiering") == "tiering":
        return own
    return Path(PROJECT, "prefect.yaml")


def is_plain(document: Entry) -> bool:
    """Return whether the file has only literal values, and nothing that `prefect deploy` must evaluate or run."""
    entries = document.get("deployments") or []
    schedules = [schedule for entry in entries for schedule in entry.get("schedules") or []]
    return (
        not any(document.get(step) for step in ("build", "push", "pull"))
        and all(entry.keys() <= PLAIN for entry in entries)
        and all(schedule.keys() <= PLAIN_SCHEDULE and schedule.get("slug") for schedule in schedules)
        and "{{" not in json.dumps(entries)
    )


async def apply_deployments(client: PrefectClient, entries: list[Entry], project: Path) -> list[str]:
    """Create the missing deployments and update those that differ; return their names."""
    entrypoints = sorted({entry["entrypoint"] for entry in entries})
    flows: dict[str, Flow[..., Any]] = {name: load_flow_from_entrypoint(name) for name in entrypoints}
    version = await get_inferred_version_info()  # the commit, if the project is a Git repository
    ids = {flow["name"]: flow["id"] for flow in await read_all(client, "flows")}
    present = {(one["flow_id"], one["name"]): one for one in await read_all(client, "deployments")}
    applied = []
    for entry in entries:
        flow = flows[entry["entrypoint"]]
        wanted = describe_deployment(entry, flow, project) | ({"version": version.version} if version else {})
        if flow.name not in ids:
            ids[flow.name] = str(await client.create_flow_from_name(flow.name))
        found = present.get((ids[flow.name], entry["name"]))
        if found is None:
            await client.request("POST", "/deployments/", json=wanted | {"flow_id": ids[flow.name]})
        elif not is_up_to_date(found, wanted):
            del wanted["name"]
            await client.request("PATCH", "/deployments/{id}", path_params={"id": found["id"]}, json=wanted)
        else:
            continue
        applied.append(f"{flow.name}/{entry['name']}")
    return applied


async def read_all(client: PrefectClient, kind: str) -> list[Entry]:
    """Read all flows or deployments, page by page."""
    found: list[Entry] = []
    while True:
        body = {"offset": len(found), "limit": PAGE, "sort": "NAME_ASC"}
        page = (await client.request("POST", f"/{kind}/filter", json=body)).json()  # type: ignore[arg-type]
        found += page
        if len(page) < PAGE:
            return found


def describe_deployment(entry: Entry, flow: Flow[..., Any], project: Path) -> Entry:
    """Convert an entry of prefect.yaml to the format of Prefect's API."""
    pool, limit = entry.get("work_pool") or {}, entry.get("concurrency_limit")
    limit = limit if isinstance(limit, dict) else {"limit": limit}
    wanted = {
        "name": entry["name"],
        "version": flow.version,
        "description": entry.get("description") or flow.description,
        "tags": entry.get("tags") or [],
        "entrypoint": entry["entrypoint"],
        "parameters": entry.get("parameters") or {},
        "parameter_openapi_schema": parameter_schema(flow).model_dump(mode="json", exclude_unset=True),
        "enforce_parameter_schema": True,
        "work_pool_name": pool.get("name"),
        "job_variables": pool.get("job_variables") or {},
        "concurrency_limit": limit["limit"],
        "concurrency_options": {key: value for key, value in limit.items() if key != "limit"} or None,
        "pull_steps": [{"prefect.deployments.steps.set_working_directory": {"directory": str(project)}}],
        "schedules": [_describe_schedule(schedule) for schedule in entry.get("schedules") or []],
    }
    return wanted | ({"work_queue_name": pool["work_queue_name"]} if "work_queue_name" in pool else {})


def _describe_schedule(schedule: Entry) -> Entry:
    times = {"cron": schedule["cron"], "timezone": schedule.get("timezone"), "day_or": True}
    given: Entry = {key: schedule[key] for key in ("slug", "active") if key in schedule}
    return {"schedule": times, "parameters": schedule.get("parameters") or {}, **given}


def is_up_to_date(found: Entry, wanted: Entry) -> bool:
    """Return whether a deployment on the server has all wanted values. Others, such as a pause, are ignored."""
    limit, options = found["global_concurrency_limit"], found["concurrency_options"] or {}
    found = found | {
        "concurrency_limit": limit and limit["limit"],
        "concurrency_options": {key: value for key, value in options.items() if value is not None} or None,
    }
    schedules = {schedule["slug"]: schedule for schedule in found["schedules"]}
    pairs = [(found, {key: value for key, value in wanted.items() if key != "schedules"})]
    pairs += [(schedules.get(schedule["slug"], {}), schedule) for schedule in wanted["schedules"]]
    return all(there.get(key) == value for there, here in pairs for key, value in here.items())
