"""The first steps in containers, as docs/guides/deployment.md has them for stores and a Prefect server of one's own.

`make image` builds the image from infra/Dockerfile and runs it by infra/compose.yaml: as uid 10001, without any rights,
on a read-only root. Needs root, and no Docker: Debian's packages `podman runc catatonit debootstrap`, and PyPI's
`podman-compose`. Where the image that the Dockerfile begins with is not at hand, one is made of Debian's packages; that
has another Python 3.11, and proves nothing about the one that a registry has.
Not among the tests that `make test` collects: it takes many minutes.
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

from tests.bench.flow.runs import Api
from tests.faults.flow_kills import DEPLOYMENTS, Killing
from tests.infra.checkers import INFRA
from tests.prefect_server import serve
from tests.seeds import choose_seed
from tests.wait import wait_until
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
"""Of the project and the image's version: what runs here already is left alone."""
KILLS = 100
RUN, WORKER, CONTAINER = "run", "worker", "container"
OF_WORKER = 5
"""Processes that are always there: the program that keeps the others, the resident one, and the worker's three."""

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
    """A directory for servers and settings; not pytest's own, which PostgreSQL's user cannot enter."""
    directory = Path(tempfile.mkdtemp(prefix="tiering-containers-"))
    yield directory
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="module")
def variables(place: Path) -> dict[str, str]:
    """What Podman has to know where neither systemd runs nor limits may be raised."""
    configuration = place / "containers.conf"
    configuration.write_text(
        '[containers]\ndefault_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]\nlog_driver = "k8s-file"\n'
        '[engine]\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\nruntime = "runc"\n'
    )
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("TIERING_", "PREFECT_"))}
    return kept | {"PATH": PATH, "CONTAINERS_CONF": str(configuration), "TIERING_VERSION": NAME}


def run(command: str, variables: dict[str, str]) -> str:
    """Run a line as a person would type it, beside the project's files."""
    print(f"$ {command}", flush=True)
    return answer_of(command, variables)


def answer_of(command: str, variables: dict[str, str]) -> str:
    """Run a line, which has to succeed; return what it printed."""
    done = subprocess.run(["bash", "-c", command], cwd=PROJECT, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done.stdout


@pytest.fixture(scope="module")
def base(place: Path, variables: dict[str, str]) -> str:
    """Name the image that ours begins with: the Dockerfile's own if it is at hand, else one of Debian's packages."""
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
class Running:
    """Worker and services in containers, beside servers that run here.

    Attributes:
        compose: the command that the page calls so.
        api: of the Prefect server.
        settings: that lead to the stores.
    """

    compose: str
    api: Api
    settings: Settings


@pytest.fixture(scope="module")
def running(place: Path, variables: dict[str, str], base: str) -> Iterator[Running]:
    """Build the image, start servers for it, then install and start what the page says for stores of one's own."""
    # A mirror of PyPI that only this machine's configuration names is wanted inside too.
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
            yield Running(command, Api(own["PREFECT_API_URL"], ""), stack.settings())
        finally:
            run(f"{command} down --volumes", variables)


def test_a_unit_moves_inside_the_image(running: Running, variables: dict[str, str]) -> None:
    """The page's own commands. The root cannot be written, and nothing is compiled."""
    inside = f"{running.compose} exec -T"
    first = [re.sub(r"\s{3,}#.*", "", line) for line in re.findall(r"^compose exec .+", PAGE, re.MULTILINE)]
    assert len(first) == 3
    told = [run(line.replace("compose exec", inside, 1), variables) for line in first]
    assert "Completed" in told[1]
    assert "warm" in told[2]
    look = "id -u; touch /app/new 2>/dev/null || touch /opt/tiering/new 2>/dev/null || echo closed"
    # What is compiled anew is kept where the user can write.
    look += "; find /tmp -name '*.nb[ic]'"
    assert run(f"{inside} worker sh -c {shlex.quote(look)}", variables).split() == ["10001", "closed"]


class ContainerKilling(Killing):
    """A worker in a container. A process of a run is killed, or one of the worker's own, or all at once."""

    weights: ClassVar = {RUN: 17, WORKER: 2, CONTAINER: 1}
    at_once = len(DEPLOYMENTS)
    """All: one that lost its worker before it began waits until it is scheduled anew."""

    def __init__(self, running: Running, variables: dict[str, str], seed: int) -> None:
        super().__init__(seed)
        self.api, self.variables = running.api, variables

    def first_process(self) -> int:
        """Return the pid, here outside, of the container's first process; 0 while it is not running."""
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
        """The engine does it, as the compose file asks for."""
        wait_until(self.first_process, "the container to run again")


def hurry(api: Api) -> None:
    """Let a run that lost its worker before it began be scheduled anew after half a minute, not after five."""
    (found,) = (one for one in api.post("/automations/filter") if one["name"] == "start-abandoned-runs-again")
    found["trigger"]["within"] = 30
    kept = {name: found[name] for name in ("name", "description", "enabled", "trigger", "actions")}
    api.ask("PUT", f"/automations/{found['id']}", kept)


def test_nothing_is_lost_when_processes_of_the_worker_are_killed(running: Running, variables: dict[str, str]) -> None:
    seed = choose_seed()
    print(f"{KILLS} kills, seed {seed}", flush=True)
    hurry(running.api)
    policies = parse_policies((PROJECT / "deployments" / "policies.yaml").read_text(), "policies")
    with open_stores(running.settings, policies) as stores:
        outcome = ContainerKilling(running, variables, seed).carry_out(stores, KILLS)
    print(outcome)
    assert outcome.is_clean
