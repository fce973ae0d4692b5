"""The deployments of prefect.yaml, compared with those on the server: what differs is applied, the rest left alone.

The server ends up with what `prefect --no-prompt deploy --all` makes of the file, which deploys everything each time.
What only that command can do (steps, triggers, templates) is left to it.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import prefect
import yaml
from prefect._internal.versioning import get_inferred_version_info
from prefect.client.orchestration import PrefectClient
from prefect.settings import get_current_settings

from tiering.errors import SettingsError
from tiering.launch import PLACES, PROJECT
from tiering.settings import find_policies, load_settings

Entry = dict[str, Any]
"""One deployment: as prefect.yaml has it, or in the words of Prefect's server."""

PLAIN = {"name", "description", "tags", "entrypoint", "parameters", "work_pool", "concurrency_limit", "schedules"}
PLAIN_SCHEDULE = {"cron", "timezone", "slug", "parameters", "active"}
PAGE = 200


def find_definitions(project: Path) -> Path:
    """Name the prefect.yaml that counts: the directory's own, or ours where it has none or one about other things."""
    own = project / "prefect.yaml"
    if own.exists() and (yaml.safe_load(own.read_text(encoding="utf-8")) or {}).get("name", "tiering") == "tiering":
        return own
    return Path(PROJECT, "prefect.yaml")


def policy_file() -> Path:
    """Name the file that the flows will read; where deploying knows no servers, the project's own."""
    try:
        return load_settings().policies
    except SettingsError:
        return find_policies()


def is_plain(document: Entry) -> bool:
    """Say whether the file has values only, and nothing that Prefect's command works out or carries out."""
    entries = document.get("deployments") or []
    schedules = [schedule for entry in entries for schedule in entry.get("schedules") or []]
    return (
        not any(document.get(step) for step in ("build", "push", "pull"))
        and all(entry.keys() <= PLAIN for entry in entries)
        and all(schedule.keys() <= PLAIN_SCHEDULE and schedule.get("slug") for schedule in schedules)
        and "{{" not in json.dumps(entries)
    )


async def apply_deployments(client: PrefectClient, entries: list[Entry], project: Path) -> list[str]:
    """Create what the server lacks and change what differs; return their names."""
    flows = describe_flows(entry["entrypoint"] for entry in entries)
    version = await get_inferred_version_info()  # the commit, where the project is a git repository
    ids = {flow["name"]: flow["id"] for flow in await read_all(client, "flows")}
    present = {(one["flow_id"], one["name"]): one for one in await read_all(client, "deployments")}
    applied = []
    for entry in entries:
        flow = flows[entry["entrypoint"]]
        wanted = describe_deployment(entry, flow, project) | ({"version": version.version} if version else {})
        if flow["name"] not in ids:
            ids[flow["name"]] = str(await client.create_flow_from_name(flow["name"]))
        found = present.get((ids[flow["name"]], entry["name"]))
        if found is None:
            await client.request("POST", "/deployments/", json=wanted | {"flow_id": ids[flow["name"]]})
        elif not agrees(found, wanted):
            del wanted["name"]
            await client.request("PATCH", "/deployments/{id}", path_params={"id": found["id"]}, json=wanted)
        else:
            continue
        applied.append(f"{flow['name']}/{entry['name']}")
    return applied


async def read_all(client: PrefectClient, kind: str) -> list[Entry]:
    """Read all flows or deployments; the server gives two hundred at a time."""
    found: list[Entry] = []
    while True:
        body = {"offset": len(found), "limit": PAGE, "sort": "NAME_ASC"}
        page = (await client.request("POST", f"/{kind}/filter", json=body)).json()  # type: ignore[arg-type]
        found += page
        if len(page) < PAGE:
            return found


# -- what the file wants ------------------------------------------------------------------------------------------


def describe_flows(entrypoints: Iterable[str]) -> dict[str, Entry]:
    """Say of each flow what a deployment takes from its code: name, version, description, parameters.

    Kept in Prefect's home until a source file changes: to import the flows costs more than all the rest together.
    """
    wanted, file = set(entrypoints), get_current_settings().home / "flows.json"
    try:
        kept = json.loads(file.read_text(encoding="utf-8"))
    except (FileNotFoundError, ValueError):
        kept = {"prefect": None, "flows": {}}
    is_whole = kept["prefect"] == prefect.__version__ and wanted <= kept["flows"].keys()
    if is_whole and date_files(kept["sources"]) == kept["sources"]:
        return {name: kept["flows"][name] for name in wanted}
    flows = {name: _describe_flow(name) for name in sorted(wanted)}
    packages = {*PLACES, *(name.split(".")[0] for name in wanted)}
    modules = [module for name, module in sys.modules.items() if name.split(".")[0] in packages]
    sources = date_files(filter(None, (getattr(module, "__file__", None) for module in modules)))
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps({"prefect": prefect.__version__, "sources": sources, "flows": flows}), encoding="utf-8")
    return flows


def _describe_flow(entrypoint: str) -> Entry:
    from prefect.flows import load_flow_from_entrypoint
    from prefect.utilities.callables import parameter_schema

    flow: Any = load_flow_from_entrypoint(entrypoint)
    return {
        "name": flow.name,
        "version": flow.version,
        "description": flow.description,
        "schema": parameter_schema(flow).model_dump(mode="json", exclude_unset=True),
    }


def date_files(files: Iterable[str]) -> dict[str, list[int]]:
    """Note when each file was changed, and its size; one that is gone is left out."""
    found = {file: os.stat(file) for file in files if os.path.exists(file)}
    return {file: [status.st_mtime_ns, status.st_size] for file, status in found.items()}


def describe_deployment(entry: Entry, flow: Entry, project: Path) -> Entry:
    """Put an entry of the file into the words of Prefect's server."""
    pool, limit = entry.get("work_pool") or {}, entry.get("concurrency_limit")
    limit = limit if isinstance(limit, dict) else {"limit": limit}
    wanted = {
        "name": entry["name"],
        "version": flow["version"],
        "description": entry.get("description") or flow["description"],
        "tags": entry.get("tags") or [],
        "entrypoint": entry["entrypoint"],
        "parameters": entry.get("parameters") or {},
        "parameter_openapi_schema": flow["schema"],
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


def agrees(found: Entry, wanted: Entry) -> bool:
    """Say whether a deployment of the server has all that is wanted; whatever else it has is its own, as a pause is."""
    limit, options = found["global_concurrency_limit"], found["concurrency_options"] or {}
    found = found | {
        "concurrency_limit": limit and limit["limit"],
        "concurrency_options": {key: value for key, value in options.items() if value is not None} or None,
    }
    schedules = {schedule["slug"]: schedule for schedule in found["schedules"]}
    pairs = [(found, {key: value for key, value in wanted.items() if key != "schedules"})]
    pairs += [(schedules.get(schedule["slug"], {}), schedule) for schedule in wanted["schedules"]]
    return all(there.get(key) == value for there, here in pairs for key, value in here.items())
