"""Run the services of a Compose file as plain processes, with the file's own commands, health checks and order.

Docker Compose itself resolves the files. In what it prints, each port becomes a free one, each host 127.0.0.1, and each
volume a directory. The embedded servers stand in for the images' programs, and the scripts in images/ for their entry
points. Users, read-only roots and the separation of file systems are not modelled; `make image` tests those.

CHECKOUT=DIR takes the Compose file and our code from another checkout, such as that of an earlier release.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from dotenv import dotenv_values

from tests.support.commands import run_in_process
from tests.support.wait import run_program, wait_until
from tiering.embedded.binaries import find_postgres_bin
from tiering.embedded.errors import read_log_tail
from tiering.embedded.ports import choose_port, is_port_free
from tiering.embedded.processes import (
    ProcessIdentity,
    ServerCommand,
    bare_environment,
    chown_to_nobody,
    find_descendants,
    is_running,
    spawn,
    stop_process,
)

ROOT = Path(__file__).parents[2]
CHECKOUT = Path(os.environ.get("CHECKOUT", ROOT))
IMAGES = Path(__file__).with_name("images")
TOOLS = ROOT / "build" / "compose"
INSTALLERS = {
    "bin/docker-compose": "micromamba create --quiet --yes --channel conda-forge docker-compose=5 --prefix",
    "node_modules/.bin/mongosh": "npm install --silent --ignore-scripts --omit=optional mongosh@2.14.4 --prefix",
}
HOST_PORTS = (*range(7001, 7007), 9464)
"""Those of services on the host's network, which a file does not list."""

CLUSTER_BUS = 10_000


def find_tool(path: str) -> Path:
    """Find a program on PATH, or install it into build/; skip the test if that is not possible."""
    name = Path(path).name
    installer = INSTALLERS[path].split()
    program = Path(shutil.which(name) or TOOLS / name / path)
    if not program.exists():
        if not shutil.which(installer[0]):
            pytest.skip(f"this needs {name}, or {installer[0]} to install it")
        subprocess.run([*installer, TOOLS / name], check=True)
    return program


@contextmanager
def new_compose(files: Sequence[Path] = (), env: Mapping[str, str] | None = None) -> Iterator[Compose]:
    """Make a project in a temporary directory whose path is short enough for sockets."""
    with tempfile.TemporaryDirectory(prefix="tc-") as directory, Compose(Path(directory), files, env) as compose:
        yield compose


class Compose:
    """One Compose project. Its processes are stopped at the end of a `with` block.

    Attributes:
        services: as Compose resolves them. A test may change one before it starts.
    """

    def __init__(self, directory: Path, files: Sequence[Path] = (), env: Mapping[str, str] | None = None) -> None:
        self.directory = directory
        self.env_file = directory / "compose.env"
        self._ports: dict[object, int] = {}
        self._running: dict[str, ProcessIdentity] = {}
        self._docker_compose, mongosh = map(find_tool, INSTALLERS)
        self._tools = [mongosh.parent, Path(shutil.which("node") or mongosh).parent]
        directory.chmod(0o755)  # PostgreSQL may run as another user
        if not self.env_file.exists():
            assert not run_program([sys.executable, CHECKOUT / "infra/make_env.py", "--file", self.env_file]).returncode
        with self.env_file.open("a") as file:
            more = {"TIERING_MONITOR_LISTEN": "127.0.0.1:9464", **(env or {})}
            file.writelines(f"{name}={value}\n" for name, value in more.items())
        self.load(files)

    def __enter__(self) -> Compose:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def load(self, files: Sequence[Path] = ()) -> None:
        """Use these files from now on, with the same volumes and ports; by default infra/compose.yaml."""
        command = [self._docker_compose, "--env-file", self.env_file, "--profile", "*"]
        command += [f"--file={file}" for file in files or [CHECKOUT / "infra/compose.yaml"]]
        done = run_program([*command, "config", "--format", "json"], environment=bare_environment(self.directory))
        assert done.returncode == 0, done.stderr
        self.services: dict[str, dict[str, Any]] = json.loads(done.stdout.replace("$$", "$"))["services"]

    def port(self, name: object) -> int:
        """Return the free port that stands for a port of the files."""
        while name not in self._ports:
            # A Redis node also listens 10,000 higher, which must be below the kernel's ephemeral ports too.
            port = choose_port({one + step for one in self._ports.values() for step in (-CLUSTER_BUS, 0, CLUSTER_BUS)})
            if name not in HOST_PORTS or (port + CLUSTER_BUS < 32768 and is_port_free(port + CLUSTER_BUS)):
                self._ports[name] = port
        return self._ports[name]

    @property
    def env(self) -> dict[str, str]:
        """The lines of .env, for programs on the host."""
        return {name: self._translate(value or "", {}) for name, value in dotenv_values(self.env_file).items()}

    def up(self, *names: str) -> None:
        """Start services, each as soon as its `depends_on` allows. Wait until they are healthy or, for jobs, done."""
        wanted, started, ready = list(names), set(self._running), set[str]()
        for name in wanted:
            wanted += [one for one in self.services[name].get("depends_on", {}) if one not in wanted]

        def advance() -> bool:
            for name in reversed(wanted):
                needs = self.services[name].get("depends_on", {}).items()
                if name in started:
                    ready.update([name] if name not in ready and self._is_ready(name) else [])
                elif all(one in (started if how["condition"] == "service_started" else ready) for one, how in needs):
                    self._start(name)
                    started.add(name)
            return len(ready) == len(wanted)

        wait_until(advance, f"{', '.join(names)} to be up")

    def stop(self, *names: str) -> None:
        """Stop services, by default all, as `compose stop` does."""
        for name in names or list(reversed(self._running)):
            process = self._running.pop(name)
            children = find_descendants(process.pid)
            stop_process(process, signal.SIGINT if self._image(name) == "postgres" else signal.SIGTERM, 10.0)
            for child in children:
                stop_process(child, signal.SIGKILL, 10.0)

    def down(self) -> None:
        """Stop everything, and keep only the named volumes."""
        self.stop()
        shutil.rmtree(self.directory / "c")

    def exec(self, name: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a program in the environment of a service, which need not be running."""
        command = self._command(name, words)
        return run_program(command.arguments, command.directory, command.environment)

    def tiering(self, name: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a `tiering` command in the environment of a service; in this process, unless the code is another's."""
        if CHECKOUT != ROOT:
            return self.exec(name, "python", "-m", "tiering.cli", *words)
        command = self._command(name, words)
        assert command.directory is not None
        return run_in_process(command.environment, command.directory, *map(str, command.arguments))

    def log(self, name: str) -> Path:
        """Return the file with a service's output."""
        return self.directory / f"{name}.log"

    def _image(self, name: str) -> str:
        return self.services[name]["image"].partition(":")[0].rpartition("/")[2].replace("timescaledb", "postgres")

    def _is_job(self, name: str) -> bool:
        return self.services[name].get("restart", "no") == "no"

    def _start(self, name: str) -> None:
        service = self.services[name]
        entrypoint = service.get("entrypoint") or ["docker-entrypoint.sh"] * (IMAGES / self._image(name)).is_dir()
        recording = ["sh", "-c", '"$@"; echo "exit code $?"', "sh"] * self._is_job(name)
        self._running[name] = spawn(self._command(name, [*recording, *entrypoint, *(service.get("command") or ())]))

    def _is_ready(self, name: str) -> bool:
        if not is_running(self._running[name]):
            del self._running[name]
            assert self.log(name).read_text().endswith("exit code 0\n"), f"{name}: {read_log_tail(self.log(name))}"
            return True
        if check := self.services[name].get("healthcheck", {}).get("test"):
            return not self.exec(name, *["sh", "-c"] * (check[0] == "CMD-SHELL"), *check[1:]).returncode
        return not self._is_job(name)

    def _command(self, name: str, words: Sequence[str]) -> ServerCommand:
        service = self.services[name]
        image = self._image(name)
        paths = self._mount(name)
        given = {key: value for key, value in service.get("environment", {}).items() if value is not None}
        given = self._variables_of_image(name) | given
        environment = bare_environment(paths["/tmp"]) | {"TMPDIR": str(paths["/tmp"])}
        environment |= {key: self._translate(value, paths) for key, value in given.items()}
        programs = [Path(sys.executable).parent]
        if image == "tiering":
            builds = (one["build"] for one in self.services.values() if "build" in one)
            has_servers = any("embedded" in build.get("args", {}).get("EXTRAS", "") for build in builds)
            servers = find_postgres_bin().parents[1] if has_servers else paths["/tmp"]
            environment |= {"TIERING_SERVERS_DIR": str(servers), "PYTHONPATH": str(CHECKOUT)}
        else:
            programs += [IMAGES / image, find_postgres_bin(), *self._tools]
        environment["PATH"] = os.pathsep.join([*map(str, programs), os.defpath])
        arguments = [self._translate(word, paths) for word in words]
        if image == "postgres":  # `spawn` lets the user nobody reach the programs if its directory is as private
            return ServerCommand(name, arguments, self.log(name), environment, find_postgres_bin(), unprivileged=True)
        return ServerCommand(
            name, arguments, self.log(name), environment, paths["/app" if image == "tiering" else "/data"]
        )

    def _variables_of_image(self, name: str) -> dict[str, str]:
        """Return the image's ENV, and what its stand-in needs."""
        own = next((str(one["published"]) for one in self.services[name].get("ports", ())), "")
        match self._image(name):
            case "postgres":
                return {"PGDATA": "/var/lib/postgresql/data", "PGHOST": "/tmp", "PGPORT": own or "5432"}
            case "mongo" | "seaweedfs" if own:
                spare = " ".join(str(self.port((name, number))) for number in range(9))
                return {"DBPATH": "/data/db", "OWN_PORT": own, "SPARE_PORTS": spare}
            case "prefect":
                return {"PREFECT_SERVER_API_PORT": own, "PREFECT_UI_STATIC_DIRECTORY": "/tmp/ui"}
            case "tiering":
                last_stage = (CHECKOUT / "infra/Dockerfile").read_text().rpartition("\nENV ")[2]
                found = dict(re.findall(r"([A-Z_]+)=([^\s$]+)\s", last_stage))
                return {key: value for key, value in found.items() if key != "PYTHONDONTWRITEBYTECODE"}
        return {}

    def _mount(self, name: str) -> dict[str, Path]:
        """Create a container's directories; return them by their paths inside it."""
        own = self.directory / "c" / name
        paths = {path: own / path[1:] for path in ("/tmp", "/app", "/data", "/data/db", "/data/configdb")}
        for volume in self.services[name].get("volumes", ()):
            if volume["type"] == "bind" and not (link := own / volume["target"][1:]).is_symlink():
                link.parent.mkdir(parents=True, exist_ok=True)
                link.symlink_to(volume["source"])
            elif volume["type"] == "volume" and volume.get("source"):
                paths[volume["target"]] = self.directory / "v" / volume["source"]
        for path in paths.values():
            path.mkdir(parents=True, exist_ok=True)
        if self._image(name) == "postgres":
            chown_to_nobody(paths.values())
        return paths

    def _translate(self, text: str, paths: Mapping[str, Path]) -> str:
        published = {name: one["ports"][0] for name, one in self.services.items() if one.get("ports")}
        for name, port in published.items():
            text = re.sub(rf"(?:(?<=@)|(?<=//)){name}(:\d+)?(?=/|$)", f"127.0.0.1:{port['published']}", text)
            text = text.replace(f"-h {name} ", "-h 127.0.0.1 ")
        ports = "|".join(map(str, [*HOST_PORTS, *(port["published"] for port in published.values())]))
        text = re.sub(rf"\b({ports})\b", lambda found: str(self.port(int(found[0]))), text)
        inside = "|".join(sorted(paths, reverse=True)) or "(?!)"
        text = re.sub(rf"(?<![\w/])({inside})\b", lambda found: str(paths[found[0]]), text)
        return text.replace("0.0.0.0", "127.0.0.1")
