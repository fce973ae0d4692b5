"""Check whether a container can do its work: `python -m deployments.health settings|worker|services`.

The command runs inside the container, as its readiness probe or health check. If the container is not ready, the
command prints why and exits with code 3.

A running process is not enough, because the worker and the services survive almost any error and try again.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from deployments.runtime.restart import log_to_stderr
from deployments.runtime.worker_record import WorkerRecord, find_prefect_home
from tiering.context import load_policies
from tiering.errors import TieringError
from tiering.model import Policies
from tiering.model.text import one_line
from tiering.settings import Settings, load_settings, require_prefect_server

NOT_READY = 3
"""The installation job in Kubernetes gives up at this exit code, and tries again after any other."""

STORES_CHECKED = "stores-checked"


def load_configuration() -> tuple[Settings, Policies]:
    """Read the settings and the policy file, as every flow run does. Raises TieringError if either is invalid."""
    settings = load_settings()
    return settings, load_policies(settings.policies)


def find_worker_problem(prefect_home: Path, settings: Settings, policies: Policies) -> str:
    """Return why the container's Prefect worker cannot run flows, or "" if it can."""
    worker = WorkerRecord.read(prefect_home)
    if worker is None:
        return "the worker is waiting for Prefect, or for the installation job to create the work pool"
    with closing(require_prefect_server()) as server:
        if worker.name not in server.online_workers(worker.pool):
            return f"Prefect has no heartbeat from the worker {worker.name} in the work pool {worker.pool}"

    # Once per start finds a wrong address or password. The monitor reports later outages, and the drivers take seconds
    # to import.
    marker = prefect_home / STORES_CHECKED
    if not marker.exists() or marker.read_bytes() != worker.name.encode():
        _require_stores(settings, policies)
        marker.write_bytes(worker.name.encode())
    return ""


def _require_stores(settings: Settings, policies: Policies) -> None:
    """Log in to each store that holds data. Redis is only a cache, and flows run without it."""
    from tiering.stores.mongo.server.connection import MongoServer
    from tiering.stores.opening import open_stores

    with open_stores(settings, policies, migrates=False) as stores:
        for database in (stores.hot, stores.warm):
            with database.transaction("connect to", "the database", read_only=True):
                pass
        stores.objects.require_bucket()
    for url in filter(None, {settings.hot_mongo_url, settings.warm_mongo_url}):
        with MongoServer(url, "MongoDB") as mongo:
            mongo.databases()


def find_service_problems(prefect_home: Path) -> str:
    """Return which of the container's background services are not working and why, or "" if all are."""
    from deployments.runtime.service_status import read_statuses

    if not (statuses := read_statuses(prefect_home)):
        return "the services have not started"
    return "; ".join(f"{name}: {status.problem}" for name, status in statuses.items() if status.problem)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one check, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m deployments.health", description=__doc__)
    parser.add_argument("subject", choices=["settings", "worker", "services"])
    subject = parser.parse_args(arguments).subject
    prefect_home = find_prefect_home()
    problem = ""
    try:
        settings, policies = load_configuration()
        if subject == "worker":
            problem = find_worker_problem(prefect_home, settings, policies)
        elif subject == "services":
            problem = find_service_problems(prefect_home)
    except TieringError as exc:
        problem = str(exc)
    if problem:
        log_to_stderr(f"not ready: {one_line(problem)}")
    return NOT_READY if problem else 0
