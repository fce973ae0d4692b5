"""Convert the entries of prefect.yaml to the format of Prefect's API, and compare them with those on the server.

This lets Tiering deploy through the API, with the same result as `prefect --no-prompt deploy --all`. That command takes
four times as long, because it also redeploys what has not changed (decision 28). Tiering still uses the command for a
file that has build steps, triggers or templates.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

from prefect.flows import Flow

from deployments.ownership import SET_DIRECTORY
from tiering.config.prefect_api import Entry

PLAIN = {"name", "description", "tags", "entrypoint", "parameters", "work_pool", "concurrency_limit", "schedules"}
PLAIN_SCHEDULE = {"cron", "timezone", "slug", "parameters", "active"}
BLOCK = re.compile(r"\{\{\s*prefect\.blocks\.[^{}]*}}")

Request = tuple[str, str, object]
"""The method, path and body of a request that changes the server."""


def is_plain_document(document: Entry) -> bool:
    """Return whether a prefect.yaml can be deployed directly, with nothing for `prefect deploy` to evaluate or run.

    Pull steps, and references to blocks in job variables, are allowed, because workers evaluate those at run time.
    """
    entries = document.get("deployments") or []
    schedules = [schedule for entry in entries for schedule in entry.get("schedules") or []]
    return (
        not any(document.get(step) for step in ("build", "push"))
        and all(entry.keys() <= PLAIN for entry in entries)
        and all("cron" in schedule and schedule.keys() <= PLAIN_SCHEDULE for schedule in schedules)
        and "{{" not in json.dumps([hide_blocks(entry) for entry in entries], default=str)
    )


def hide_blocks(entry: Entry) -> Entry:
    """Disguise references to Prefect blocks in job variables, because `prefect deploy` would store their secret
    values.
    """
    pool = entry.get("work_pool") or {}
    text = json.dumps(pool.get("job_variables") or {}, default=str)
    variables = json.loads(BLOCK.sub(lambda match: f"<<{match[0][2:-2]}>>", text))
    return entry | {"work_pool": pool | {"job_variables": variables}}


def reveal_blocks(variables: Entry) -> Entry:
    """Restore the references to Prefect blocks that were disguised in a deployment's job variables."""
    return dict(json.loads(re.sub(r"<<(\s*prefect\.blocks\.[^<>]*)>>", r"{{\1}}", json.dumps(variables))))


def describe_deployment(entry: Entry, flow: Flow[..., Any], project: Path, pull: list[Entry] | None) -> Entry:
    """Convert a deployment in prefect.yaml to the format of Prefect's API.

    The deployment's schedules and the schema of its parameter form are left out.
    """
    pool = entry.get("work_pool") or {}
    limit = entry.get("concurrency_limit")
    limit = limit if isinstance(limit, dict) else {"limit": limit}
    body = {
        "version": flow.version,
        "description": entry.get("description") or flow.description,
        "tags": entry.get("tags") or [],
        "entrypoint": entry["entrypoint"],
        "parameters": entry.get("parameters") or {},
        "work_pool_name": pool.get("name"),
        "job_variables": pool.get("job_variables") or {},
        "concurrency_limit": limit["limit"],
        "concurrency_options": {key: value for key, value in limit.items() if key != "limit"} or None,
        "pull_steps": pull or [{SET_DIRECTORY: {"directory": str(project)}}],
    }
    body |= {"work_queue_name": pool["work_queue_name"]} if pool.get("work_queue_name") else {}
    return dict(json.loads(json.dumps(body, default=str)))  # YAML has dates


def describe_schedule(schedule: Entry) -> Entry:
    """Convert a cron schedule of prefect.yaml to the format of Prefect's API."""
    times = {"cron": schedule["cron"], "timezone": schedule.get("timezone"), "day_or": True}
    parameters = json.loads(json.dumps(schedule.get("parameters") or {}, default=str))
    return {"slug": schedule["slug"], "schedule": times, "parameters": parameters}


def differing_fields(deployment: Entry, spec: Entry) -> list[str]:
    """List the fields of `spec` whose values differ on the server. Other fields, such as a pause, are ignored."""
    limit = deployment["global_concurrency_limit"]
    options = deployment["concurrency_options"] or {}
    deployment = deployment | {
        "concurrency_limit": limit and limit["limit"],
        "concurrency_options": {key: value for key, value in options.items() if value is not None} or None,
    }
    return [key for key, value in spec.items() if deployment.get(key) != value]


def match_schedules(
    deployment: Entry, specs: list[Entry], our_slugs: dict[str, bool]
) -> list[tuple[Entry, Entry | None, bool]]:
    """Pair each schedule that a deployment defines with the matching schedule on the Prefect server.

    Each result is a tuple of the definition, the server's schedule or None, and whether the schedule should be active.
    A schedule that was paused on the server stays paused through any change, even a change of slug. The exception is a
    pause that the definition itself requested.
    """

    def is_paused(remote: Entry) -> bool:
        return not remote["active"] and our_slugs.get(remote["slug"], True)

    by_slug = {remote["slug"]: remote for remote in deployment["schedules"]}
    unnamed = [remote for remote in deployment["schedules"] if remote["slug"] is None]
    replaced = outdated_schedules(deployment, specs, our_slugs)
    pairs = []
    for schedule in specs:
        remote = by_slug.get(schedule["slug"]) or next(
            (item for item in unnamed if _is_same_schedule(item, schedule)), None
        )
        unnamed = [item for item in unnamed if item is not remote]
        similar = [item for item in replaced if item["parameters"] == (schedule.get("parameters") or {})]
        is_active = schedule.get("active") is not False and not any(map(is_paused, [remote] if remote else similar))
        pairs.append((schedule, remote, is_active))
    return pairs


def _is_same_schedule(remote: Entry, schedule: Entry) -> bool:
    """Return whether a schedule without a slug is the one that `prefect deploy` made from this definition."""
    keys = [key for key in ("cron", "interval", "timezone") if schedule.get(key)]
    if rule := schedule.get("rrule"):
        return str(remote["schedule"].get("rrule")).endswith(rule)
    is_same_time = all(remote["schedule"].get(key) == schedule[key] for key in keys)
    return is_same_time and remote["parameters"] == (schedule.get("parameters") or {})


def outdated_schedules(deployment: Entry, specs: list[Entry], our_slugs: dict[str, bool]) -> list[Entry]:
    """List the schedules that Tiering created earlier and no longer defines. Schedules added by users are not
    included.
    """
    outdated_slugs = our_slugs.keys() - {item["slug"] for item in specs}
    return [remote for remote in deployment["schedules"] if remote["slug"] in outdated_slugs]


def schedule_requests(deployment: Entry, specs: list[Entry], our_slugs: dict[str, bool]) -> list[Request]:
    """Build the API requests that bring a deployment's cron schedules in line with `specs`.

    Deletions come last, so that a pause is not lost.
    """
    path = f"/deployments/{deployment['id']}/schedules"
    requests: list[Request] = []
    for schedule, remote, is_active in match_schedules(deployment, specs, our_slugs):
        body = describe_schedule(schedule) | {"active": is_active}
        if remote is None:
            requests.append(("POST", path, [body]))
        elif changed_keys := [key for key, value in body.items() if remote[key] != value]:
            requests.append(("PATCH", f"{path}/{remote['id']}", {key: body[key] for key in changed_keys}))
    return requests + [
        ("DELETE", f"{path}/{item['id']}", None) for item in outdated_schedules(deployment, specs, our_slugs)
    ]
