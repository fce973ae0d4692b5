"""Decide which objects on a Prefect server belong to Tiering, and so may be changed by a deploy.

A deploy deletes deployments, and Tiering's automations mark runs without heartbeats as crashed. Mistaking another
project's object for Tiering's would therefore do harm. A name is never enough, because other projects may use the same
names.

A deployment belongs to Tiering if it has an ownership mark: the job variable `tiering` (`prefect_api.read_mark`). The
mark records the deployment's name, installation and schedules. A user's copy of a deployment has a different name than
its mark, and so does not belong to Tiering. Schedules are changed one by one, because replacing them would lose their
pauses.

Deployments created by `prefect deploy` have no mark. They are recognized by their content and then marked.
`prefect deploy` also removes existing marks. Until Tiering's next deploy, the monitor then counts no late runs and
starts no flows.

Prefect's Secret blocks are read through the REST API, so that the library need not import Prefect.

Rejected alternatives:

- A tag as the mark: anybody may use it, the UI copies it, and it cannot list schedules.
- Labels: Prefect's API cannot update those of a deployment.
- A Prefect variable that lists our objects: its size is limited, and it can disagree with the objects after a kill.
- A name suffix for each installation: deployment names are public, in runbooks and users' scripts.
- Blocks only in job variables: `prefect deploy` stores their values, and only flow runs would get them.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from tiering.config.prefect_api import TAG, Entry, read_mark
from tiering.upgrade.readers import prefect_objects

ENGINE = "deployments.engine"
DEFAULT_POOL = "local"
SECOND_POOL = "tiering"
POOL_DESCRIPTION = "Runs the flows of Tiering. Managed by `tiering deploy`."
AUTOMATION_TAG = "managed-by-tiering"
SET_DIRECTORY = "prefect.deployments.steps.set_working_directory"


@dataclass(frozen=True)
class InstallationIdentity:
    """Identifies a Tiering installation by its project directory and, if configured, the S3 location of its data."""

    directory: str
    lake: str = ""

    def __str__(self) -> str:
        return self.directory + (f" with the lake {self.lake}" if self.lake else "")

    def may_equal(self, other: InstallationIdentity) -> bool:
        """Return whether both could be the same installation, comparing only the fields that are set in both."""
        pairs = ((self.directory, other.directory), (self.lake, other.lake))
        return all(mine == theirs for mine, theirs in pairs if mine and theirs)


def is_our_pool(pool: Entry) -> bool:
    """Return whether Tiering created this work pool."""
    template = pool.get("base_job_template") or {}
    default = template.get("variables", {}).get("properties", {}).get("command", {}).get("default")
    has_engine = ENGINE in f"{template.get('job_configuration', {}).get('command')} {default}"
    is_named = pool.get("description") == POOL_DESCRIPTION or prefect_objects.is_released_pool(pool)
    return pool["type"] == "process" and has_engine and is_named


def choose_pool(pools: Iterable[Entry], deployments: Collection[Entry], *, if_unused: bool = False) -> str:
    """Return the name of the default work pool.

    The pool of the last deploy is preferred. Otherwise the name is `local`, unless another project owns a pool of that
    name, in which case it is `tiering`. With `if_unused`, any `local` pool without deployments is accepted, because a
    worker with `--pool local` may just have created it.
    """
    used_pools = [str(mark["pool"]) for deployment in deployments if (mark := read_mark(deployment))]
    is_taken = any(pool["name"] == DEFAULT_POOL and not is_our_pool(pool) for pool in pools)
    if if_unused and not any(deployment["work_pool_name"] == DEFAULT_POOL for deployment in deployments):
        is_taken = False
    if used_pools:
        return used_pools[0]
    return SECOND_POOL if is_taken else DEFAULT_POOL


def is_our_unmarked_deployment(
    deployment: Entry, definition: Entry | None, is_shipped: bool, our_pools: Collection[str]
) -> bool:
    """Return whether a deployment that lacks Tiering's ownership mark was created from Tiering's prefect.yaml.

    Args:
        definition: Tiering's definition of a deployment with the same name, or None.
        is_shipped: Whether a shipped prefect.yaml has a deployment with this entrypoint and name.
    """
    loggers = str(((deployment.get("job_variables") or {}).get("env") or {}).get("PREFECT_LOGGING_EXTRA_LOGGERS", ""))
    logs_ours = TAG in re.findall(r"[\w.]+", loggers)
    if definition is not None and deployment["entrypoint"] == definition["entrypoint"]:
        return logs_ours or deployment["work_pool_name"] in our_pools
    return logs_ours and is_shipped


def installation_of(deployment: Entry) -> InstallationIdentity:
    """Return the installation that one of our deployments belongs to."""
    if mark := read_mark(deployment):
        return InstallationIdentity(mark["directory"], mark["lake"])
    steps = [
        step[SET_DIRECTORY].get("directory", "") for step in deployment["pull_steps"] or [] if SET_DIRECTORY in step
    ]
    return InstallationIdentity(steps[-1] if steps and steps[-1].startswith("/") else "")


def our_schedules(deployment: Entry, shipped: Collection[str]) -> dict[str, bool]:
    """Map the slug of each schedule that Tiering created to whether it was defined as active."""
    if mark := read_mark(deployment):
        return dict(mark["schedules"])
    return dict.fromkeys([*filter(None, shipped), f"autoscale-{deployment['name']}-minutely"], True)


def is_our_automation(automation: Entry, definition: Entry) -> bool:
    """Return whether an automation with the same name as `definition` was created by Tiering.

    Its contents are checked as well as its tags, because editing it in the UI may remove the tags.
    """
    return (
        AUTOMATION_TAG in (automation.get("tags") or [])
        or prefect_objects.is_released_automation(automation)
        or automation["description"] == definition["description"]
        and all(action in automation["actions"] for action in definition["actions"])
    )
