"""The container steps of docs/guides/deployment.md, with external stores and an external Prefect server.

`make image` builds the image from infra/Dockerfile and runs it with infra/compose.yaml: as uid 10001, without
capabilities, on a read-only root. It needs root but not Docker: Debian's packages `podman runc catatonit debootstrap`,
and PyPI's `podman-compose`. If the Dockerfile's base image is unavailable, one is built from Debian's packages; it has
a different Python 3.11, so the published base image is then not tested.
`make test` does not collect this file, because it takes many minutes.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import pytest

from benchmarks.flow.runs import PrefectApiClient
from tests.faults.flow_kills import DEPLOYMENTS, Killing
from tests.infra.checkers import INFRA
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
PAGE = (PROJECT / "docs/guides/deployment.md").read_text(encoding="utf-8")
PROGRAMS = ("podman", "runc", "catatonit", "debootstrap", "podman-compose")
BASE = "localhost/python-of-debian"
OF_DEBIAN = "python3,python3-venv,python-is-python3,ca-certificates,netbase,tzdata"
NAME = "tiering-first-run"
"""The Compose project and the image tag, chosen so that existing containers are not affected."""
KILLS = 100
RUN = "run"
WORKER = "worker"
CONTAINER = "container"
OF_WORKER = 5
"""The permanent processes: the supervisor, the fork server, and the worker's three."""

PIP_CONFIGURATION = Path("/etc/pip.conf")
AUTHORITIES = Path("/etc/ssl/certs/ca-certificates.crt")

PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)])
MISSING = [program for program in PROGRAMS if shutil.which(program, path=PATH) is None]
pytestmark = [
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {' '.join(MISSING)}"),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can make an image of Debian's packages"),
]


@pytest.fixture(scope="module")
def place() -> Iterator[Path]:
    """A directory for servers and settings. PostgreSQL's user cannot enter pytest's temporary directory."""
    directory = Path(tempfile.mkdtemp(prefix="tiering-containers-"))
    yield directory
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="module")
def variables(place: Path) -> dict[str, str]:
    """Podman's settings for a machine without systemd on which resource limits cannot be raised."""
    configuration = place / "containers.conf"
    configuration.write_text(
        '[containers]\ndefault_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]\nlog_driver = "k8s-file"\n'
        '[engine]\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\nruntime = "runc"\n'
    )
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("TIERING_", "PREFECT_"))}
    return kept | {"PATH": PATH, "CONTAINERS_CONF": str(configuration), "TIERING_VERSION": NAME}


def run(command: str, variables: dict[str, str]) -> str:
    """Run a shell command in the project's directory."""
    print(f"$ {command}", flush=True)
    return answer_of(command, variables)


def answer_of(command: str, variables: dict[str, str]) -> str:
    """Run a shell command that must succeed; return its output."""
    done = subprocess.run(["bash", "-c", command], cwd=PROJECT, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done.stdout


@pytest.fixture(scope="module")
def base(place: Path, variables: dict[str, str]) -> str:
    """Return the base image: the Dockerfile's own if it is available, else one built from Debian's packages."""
    named = re.search(r"^ARG PYTHON=(\S+)", (INFRA / "Dockerfile").read_text(), re.MULTILINE)
    assert named
    for image in (f"docker.io/library/{named[1]}", BASE):
        if subprocess.run(["podman", "image", "exists", image], env=variables, check=False).returncode == 0:
            return image
    root = place / "root"
    run(f"debootstrap --variant=minbase --include={OF_DEBIAN} bookworm {root}", variables)
    run(f"tar -C {root} -c . | podman import - {BASE}", variables)
    shutil.rmtree(root)
    return BASE


@dataclass(frozen=True)
class RunningContainers:
    """The worker and the services in containers, with servers that run on the host.

    Attributes:
        compose: the command that the guide calls `compose`.
        api: the Prefect server's API.
        settings: the settings for the stores.
    """

    compose: str
    api: PrefectApiClient
    settings: Settings


@pytest.fixture(scope="module")
def running(place: Path, variables: dict[str, str], base: str) -> Iterator[RunningContainers]:
    """Build the image, start the servers, and follow the guide's steps for external stores."""
    # A PyPI mirror that is configured on the host is needed in the build too.
    mounts = [file for file in (AUTHORITIES, PIP_CONFIGURATION) if file.exists()]
    options = " ".join(f"--volume {file}:{file}:ro" for file in mounts)
    options += f" --build-arg PYTHON={base} -f infra/Dockerfile -t tiering:{NAME}"
    run(f"podman build --isolation chroot {options} .", variables)
    env_file = place / ".env"
    run(f"{sys.executable} infra/make_env.py --file {env_file}", variables)
    command = f"podman-compose -p {NAME} --env-file {env_file} -f infra/compose.yaml --profile app"
    own_stores = re.search(r"`(compose run .+) && (compose up .+)`", PAGE)
    assert own_stores
    with Stack(place) as stack, serve(stack) as server:
        monitor = f"127.0.0.1:{choose_port(set())}"
        own = {"PREFECT_API_URL": server.client["PREFECT_API_URL"], "TIERING_MONITOR_LISTEN": monitor}
        stack.write_env(env_file, own | {"TIERING_MONITOR_URL": f"http://{monitor}"})
        try:
            for line in own_stores.groups():
                run(line.replace("compose", command, 1), variables)
            yield RunningContainers(command, PrefectApiClient(own["PREFECT_API_URL"], ""), stack.settings())
        finally:
            run(f"{command} down --volumes", variables)


def test_a_unit_moves_inside_the_image(running: RunningContainers, variables: dict[str, str]) -> None:
    """Runs the guide's own commands, on a read-only root and without compiling anything."""
    inside = f"{running.compose} exec -T"
    first = [re.sub(r"\s{3,}#.*", "", line) for line in re.findall(r"^compose exec .+", PAGE, re.MULTILINE)]
    assert len(first) == 3
    told = [run(line.replace("compose exec", inside, 1), variables) for line in first]
    assert "Completed" in told[1]
    assert "warm" in told[2]
    look = "id -u; touch /app/new 2>/dev/null || touch /opt/tiering/new 2>/dev/null || echo closed"
    # Anything that had to be compiled would be cached in the user's writable directory.
    look += "; find /tmp -name '*.nb[ic]'"
    assert run(f"{inside} worker sh -c {shlex.quote(look)}", variables).split() == ["10001", "closed"]


class ContainerKilling(Killing):
    """Kills processes of a containerized worker: one of a run, one of the worker, or all at once."""

    weights: ClassVar = {RUN: 17, WORKER: 2, CONTAINER: 1}
    at_once = len(DEPLOYMENTS)
    """All of them, because a run that loses its worker before it starts must wait to be rescheduled."""

    def __init__(self, running: RunningContainers, variables: dict[str, str], seed: int) -> None:
        super().__init__(seed)
        self.api = running.api
        self.variables = variables

    def first_process(self) -> int:
        """Return the host pid of the container's PID 1; 0 while it is not running."""
        look = f"podman inspect --format '{{{{.State.Pid}}}}' {NAME}_worker_1"
        return int(answer_of(look, self.variables))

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


def test_nothing_is_lost_when_processes_of_the_worker_are_killed(
    running: RunningContainers, variables: dict[str, str]
) -> None:
    seed = choose_seed()
    print(f"{KILLS} kills, seed {seed}", flush=True)
    hurry(running.api)
    policies = parse_policies((PROJECT / "deployments" / "policies.yaml").read_text(), "policies")
    with open_stores(running.settings, policies) as stores:
        outcome = ContainerKilling(running, variables, seed).carry_out(stores, KILLS)
    print(outcome)
    assert outcome.is_clean
