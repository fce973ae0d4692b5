"""The container steps of docs/optional/containers.md, with external stores and an external Prefect server.

`make image` runs this on the engine and the image of `make compose`: as uid 10001, without capabilities, on a
read-only root. `make test` does not collect this file, because it takes many minutes.
"""

from __future__ import annotations

import re
import shlex
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import pytest

from benchmarks.flow.runs import PrefectApiClient
from tests.infra.checkers import INFRA
from tests.suites.compose.engine import Engine
from tests.suites.compose.host import FIRST_MOVE, GUIDE, MAKE_ENV, Host
from tests.suites.faults.flow_kills import DEPLOYMENTS, Killing
from tests.support.seeds import choose_seed
from tests.support.servers.prefect_server import serve
from tests.support.wait import wait_until
from tiering.embedded import Stack
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import find_descendants
from tiering.policy.parser import parse_policies
from tiering.settings import Settings
from tiering.stores.opening import open_stores

PROJECT = INFRA.parent
PAGE = (PROJECT / GUIDE).read_text(encoding="utf-8")
KILLS = 100
RUN = "run"
WORKER = "worker"
CONTAINER = "container"
OF_WORKER = 5
"""The permanent processes: the supervisor, the fork server, and the worker's three."""


@pytest.fixture(scope="module")
def place() -> Iterator[Path]:
    """A directory for servers and settings. PostgreSQL's user cannot enter pytest's temporary directory."""
    directory = Path(tempfile.mkdtemp(prefix="tiering-containers-"))
    yield directory
    shutil.rmtree(directory, ignore_errors=True)


@dataclass(frozen=True)
class RunningContainers:
    """The worker and the services in containers, with servers that run on the host.

    Attributes:
        host: the checkout, and its shell.
        api: the Prefect server's API.
        settings: the settings for the stores.
    """

    host: Host
    api: PrefectApiClient
    settings: Settings


@pytest.fixture(scope="module")
def running(place: Path) -> Iterator[RunningContainers]:
    """Start the servers, and follow the guide's steps for external stores."""
    host = Host(Engine.inherit(), "own-stores")
    host.engine.clear()
    host.clone()
    host.run(MAKE_ENV)
    own_stores = re.search(r"`(compose run .+ install) && (compose up -d --no-deps .+)`", PAGE)
    assert own_stores
    with Stack(place) as stack, serve(stack) as server:
        monitor = f"127.0.0.1:{choose_port(set())}"
        own = {"PREFECT_API_URL": server.client["PREFECT_API_URL"], "TIERING_MONITOR_LISTEN": monitor}
        stack.write_env(host.env_file, own | {"TIERING_MONITOR_URL": f"http://{monitor}"})
        try:
            for line in own_stores.groups():
                host.run(line)
            yield RunningContainers(host, PrefectApiClient(own["PREFECT_API_URL"], ""), stack.settings())
        finally:
            host.run("compose down --volumes")


def test_a_unit_moves_inside_the_image(running: RunningContainers) -> None:
    """Runs the guide's own commands, on a read-only root and without compiling anything."""
    told = [running.host.run(line) for line in FIRST_MOVE]
    assert "Completed" in told[1]
    assert "warm" in told[2]
    look = "id -u; touch /app/new 2>/dev/null || touch /opt/tiering/new 2>/dev/null || echo closed"
    # Anything that had to be compiled would be cached in the user's writable directory.
    look += "; find /tmp -name '*.nb[ic]'"
    assert running.host.run(f"compose exec worker sh -c {shlex.quote(look)}").split() == ["10001", "closed"]


class ContainerKilling(Killing):
    """Kills processes of a containerized worker: one of a run, one of the worker, or all at once."""

    weights: ClassVar = {RUN: 17, WORKER: 2, CONTAINER: 1}
    at_once = len(DEPLOYMENTS)
    """All of them, because a run that loses its worker before it starts must wait to be rescheduled."""

    def __init__(self, running: RunningContainers, seed: int) -> None:
        super().__init__(seed)
        self.api = running.api
        self.engine = running.host.engine

    def first_process(self) -> int:
        """Return the host pid of the container's PID 1; 0 while it is not running."""
        return int(self.engine.docker("inspect", "--format={{.State.Pid}}", "tiering-worker-1"))

    def find(self, victim: str) -> int | None:
        first = self.first_process()
        if victim == CONTAINER:
            return first or None
        processes = find_descendants(first) if first else []
        processes.sort(key=lambda process: int(process.started.rpartition("/")[2]))
        found = processes[:OF_WORKER] if victim == WORKER else processes[OF_WORKER:]
        return self.random.choice(found).pid if found else None

    def restart(self, victim: str) -> None:
        """The container engine restarts it, by the compose file's restart policy."""
        wait_until(self.first_process, "the container to run again")


def hurry(api: PrefectApiClient) -> None:
    """Reschedule a run that lost its worker before it started after 30 seconds instead of five minutes."""
    (found,) = (one for one in api.post("/automations/filter") if one["name"] == "start-abandoned-runs-again")
    found["trigger"]["within"] = 30
    kept = {name: found[name] for name in ("name", "description", "enabled", "trigger", "actions")}
    api.ask("PUT", f"/automations/{found['id']}", kept)


def test_nothing_is_lost_when_processes_of_the_worker_are_killed(running: RunningContainers) -> None:
    seed = choose_seed()
    print(f"{KILLS} kills, seed {seed}", flush=True)
    hurry(running.api)
    policies = parse_policies((PROJECT / "deployments" / "policies.yaml").read_text(), "policies")
    with open_stores(running.settings, policies) as stores:
        outcome = ContainerKilling(running, seed).carry_out(stores, KILLS)
    print(outcome)
    assert outcome.is_clean
