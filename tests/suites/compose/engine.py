"""A Docker Engine of the tests' own, in its own network namespace.

It shares no project, volume, image, port or firewall rule with the machine's engine. The manual's commands can thus
run as they are written, including those that delete volumes. Its directory keeps the images for the next run.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.wait import wait_until
from tiering.embedded.errors import read_log_tail
from tiering.embedded.processes import ProcessIdentity, ServerCommand, is_running, spawn, stop_process

SLIRP_RESOLVER = "10.0.2.3"

# dockerd uses the machine's containerd if it finds that socket in /run.
START = """
ip link set lo up
for directory in /run/containerd /run/docker; do mkdir -p $directory; mount -t tmpfs tmpfs $directory; done
mount --bind resolv.conf /etc/resolv.conf
exec dockerd --config-file "$PWD/daemon.json"
"""


def install_package(package: str, prefix: Path) -> None:
    """Install a package of conda-forge, unless an earlier run has."""
    if not (prefix / "bin").exists():
        command = ["micromamba", "create", "--quiet", "--yes", "--channel", "conda-forge", package]
        subprocess.run([*command, "--prefix", prefix], check=True)


class Engine:
    """The engine of a directory. It runs until `stop`, also after this process has ended."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._record = directory / "process.json"
        # Exported settings would override .env, and could name real stores.
        kept = {name: os.environ[name] for name in ("PATH", "HOME", "TERM", "LANG", "SEED") if name in os.environ}
        self.environment = kept | {
            "DOCKER_HOST": f"unix://{directory}/docker.sock",
            "DOCKER_CONFIG": str(directory / "client"),
            "TEST_ENGINE_DIR": str(directory),
        }

    @classmethod
    def inherit(cls) -> Engine:
        """Return the engine in whose network this process was started."""
        assert "TEST_ENGINE_DIR" in os.environ, "start this with `make compose` or `make image`"
        return cls(Path(os.environ["TEST_ENGINE_DIR"]))

    @property
    def process(self) -> ProcessIdentity | None:
        """The daemon, if it is running."""
        if not self._record.exists():
            return None
        process = ProcessIdentity(*json.loads(self._record.read_text()))
        return process if is_running(process) else None

    def start(self) -> None:
        """Start the daemon unless it is running, and wait until it answers."""
        if self.process:
            return
        self._provide_compose()
        configuration = {
            "hosts": [self.environment["DOCKER_HOST"]],
            "data-root": str(self.directory / "data"),
            "pidfile": "/run/docker/docker.pid",
            "exec-opts": ["native.cgroupdriver=cgroupfs"],
        }
        (self.directory / "daemon.json").write_text(json.dumps(configuration))
        (self.directory / "resolv.conf").write_text(f"nameserver {SLIRP_RESOLVER}\n")
        log = self.directory / "dockerd.log"
        arguments = ["unshare", "--net", "--mount", "sh", "-ec", START]
        process = spawn(ServerCommand("dockerd", arguments, log, self.environment, self.directory))
        self._record.write_text(json.dumps([process.pid, process.started]))
        wait_until(lambda: not self.process or self.succeeds("info"), "the engine to answer")
        assert self.process, read_log_tail(log)

    def _provide_compose(self) -> None:
        plugins = self.directory / "client" / "cli-plugins"
        plugins.mkdir(parents=True, exist_ok=True)
        if not self.succeeds("compose", "version"):
            prefix = self.directory / "tools" / "compose"
            install_package("docker-compose=5", prefix)
            shutil.copy(prefix / "bin" / "docker-compose", plugins)

    def stop(self) -> None:
        """Stop the daemon, and thereby its containers."""
        if process := self.process:
            stop_process(process, signal.SIGTERM, 120)

    def clear(self) -> None:
        """Kill and remove every container, and remove the volumes and networks. The images stay."""
        if containers := self.docker("ps", "--all", "--quiet").split():
            self.docker("rm", "--force", *containers)
        if volumes := self.docker("volume", "ls", "--quiet").split():
            self.docker("volume", "rm", *volumes)
        self.docker("network", "prune", "--force")

    def docker(self, *arguments: str | Path) -> str:
        """Run a command of the client that must succeed; return its output."""
        done = subprocess.run(["docker", *arguments], env=self.environment, capture_output=True, text=True)
        assert done.returncode == 0, f"docker {arguments}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def succeeds(self, *arguments: str) -> bool:
        """Run a command of the client, and return whether it succeeded."""
        return subprocess.run(["docker", *arguments], env=self.environment, capture_output=True).returncode == 0

    def run_in_network(self, *command: str | Path) -> int:
        """Run a program for which 127.0.0.1 has the containers' ports; return its exit code."""
        assert self.process
        # The machine's resolver may be on its own loopback, as on Ubuntu, so the program gets the engine's.
        script = 'mount --bind "$0" /etc/resolv.conf; exec "$@"'
        with_resolver = ["unshare", "--mount", "sh", "-ec", script, self.directory / "resolv.conf"]
        in_network = ["nsenter", f"--target={self.process.pid}", "--net"]
        return subprocess.call([*in_network, *with_resolver, *command], env=self.environment)

    @contextmanager
    def online(self) -> Iterator[None]:
        """Let pulls and builds download. Outside this block, no connection leaves the namespace."""
        assert self.process
        options = ["--configure", "--disable-host-loopback", "--ready-fd=1", "--exit-fd=0"]
        command = ["slirp4netns", *options, str(self.process.pid), "tap0"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as link:
            assert link.stdout
            assert link.stdout.read(1), link.communicate()
            yield
