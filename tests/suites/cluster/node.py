"""The two clusters of `make kubernetes`. Neither touches the machine's own clusters, contexts or Docker Engine."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import psutil

from tests.infra.manifests import documents
from tests.suites.compose.engine import Engine, install_package
from tests.suites.compose.host import poll
from tiering.embedded.errors import read_log_tail
from tiering.embedded.processes import ProcessIdentity, ServerCommand, is_running, spawn, stop_process

HERE = Path(__file__).parent
NODE_IP = "10.200.0.1"
CGROUPS = Path("/sys/fs/cgroup")
CGROUP = "tiering-kubernetes"
PACKAGES = {
    "kubernetes": "kubernetes-server=1.34",
    "kubectl": "kubernetes-client=1.34",
    "coredns": "coredns",
    "cni": "cni-plugins",
    "etcd": "etcd",
}
CLOUDNATIVE_PG = "https://github.com/cloudnative-pg/cloudnative-pg/releases/download/v1.30.0/cnpg-1.30.0.yaml"

# What the journey needs to know about its cluster.
HOST_ADDRESS = "TEST_HOST_ADDRESS"
"""The address at which pods reach the servers that the tests start outside the cluster."""
HAS_OPERATORS = "TEST_HAS_OPERATORS"


class LocalNode:
    """A node in network, mount, PID, UTS and IPC namespaces of its own, with no route out.

    The operators and the third-party images are stand-ins. Its directory keeps the images for the next run.
    """

    description = "a Kubernetes 1.34 node, with STAND-INS for the operators, the storage and the third-party images"

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._directory = engine.directory / "node"
        self._record = self._directory / "process.json"
        self._tools = engine.directory / "tools"
        path = [*(str(self._tools / name / "bin") for name in PACKAGES), engine.environment["PATH"]]
        self._environment = engine.environment | {
            "PATH": ":".join(path),
            "KUBECONFIG": str(self._directory / "admin.conf"),
            "KUBECACHEDIR": str(self._directory / "cache"),
            HOST_ADDRESS: NODE_IP,
        }

    @property
    def _process(self) -> ProcessIdentity | None:
        if not self._record.exists():
            return None
        process = ProcessIdentity(*json.loads(self._record.read_text()))
        return process if is_running(process) else None

    def start(self) -> None:
        """Start the node unless it is running, and wait until it is ready."""
        if self._process:
            return
        for name, package in PACKAGES.items():
            install_package(package, self._tools / name)
        for hierarchy in CGROUPS.iterdir():
            (hierarchy / CGROUP).mkdir(exist_ok=True)
        for name in ("cpuset.cpus", "cpuset.mems"):
            (CGROUPS / "cpuset" / CGROUP / name).write_text((CGROUPS / "cpuset" / name).read_text())

        self._directory.mkdir(exist_ok=True)
        log = self._directory / "node.log"
        variables = {"NODE_IP": NODE_IP, "CGROUP": CGROUP, "PYTHON": sys.executable}
        variables["CNI_PLUGINS"] = str(self._tools / "cni/lib/cni")
        unshare = ["unshare", "--net", "--mount", "--pid", "--uts", "--ipc", "--kill-child", "--mount-proc"]
        arguments = [*unshare, "tini", "--", "bash", str(HERE / "node.sh")]
        process = spawn(ServerCommand("node", arguments, log, self._environment | variables, self._directory))
        self._record.write_text(json.dumps([process.pid, process.started]))
        poll(lambda: not self._process or self._is_ready(), "the node", 2)
        assert self._process, read_log_tail(log)
        assert self.run("kubectl", "apply", "-f", HERE / "stand_ins/definitions.yaml") == 0

    def _is_ready(self) -> bool:
        # Before the certificates exist, the namespaces may not either.
        return (self._directory / "node.conf").exists() and not subprocess.run(
            self._enter("--net", "kubectl", "wait", "--for=condition=Ready", "node/node", "--timeout=5s"),
            env=self._environment,
            capture_output=True,
        ).returncode

    def _enter(self, *arguments: str | Path) -> list[str | Path]:
        assert self._process
        poll(psutil.Process(self._process.pid).children, "the namespaces", 0.1)
        [first] = psutil.Process(self._process.pid).children()
        return ["nsenter", f"--target={first.pid}", *arguments]

    def load_images(self, names: Sequence[str]) -> None:
        """Copy images from the engine, together with stand-ins for the stores that are built from the first one."""
        pods = [store["spec"]["template"]["spec"] for store in documents("stores") if store["kind"] == "StatefulSet"]
        stand_ins = {
            "servers": ["servers:local", *(pod["containers"][0]["image"] for pod in pods)],
            "pause": ["pause:local"],
        }
        for stage, tags in stand_ins.items():
            options = [f"--target={stage}", f"--build-arg=TIERING={names[0]}", *(f"--tag={tag}" for tag in tags)]
            self._engine.docker("build", *options, HERE / "stand_ins")
        save = ["docker", "save", *names, *stand_ins["servers"], *stand_ins["pause"]]
        load = self._enter("--all", "ctr", "--namespace=k8s.io", "images", "import", "-")
        with subprocess.Popen(save, env=self._environment, stdout=subprocess.PIPE) as archive:
            subprocess.run(load, stdin=archive.stdout, env=self._environment, check=True)

    def run(self, *command: str | Path) -> int:
        """Run a program in the node's network, with its kubectl; return the exit code."""
        return subprocess.call(self._enter("--net", *command), env=self._environment)

    def stop(self) -> None:
        """End every process of the node, and delete everything except its images."""
        if process := self._process:
            stop_process(process, signal.SIGKILL, 60)
        groups = [path for root in CGROUPS.glob(f"*/{CGROUP}") for path in (root, *root.rglob("*")) if path.is_dir()]
        poll(lambda: not any((group / "cgroup.procs").read_text() for group in groups), "the pods to end", 1)
        for group in sorted({group.resolve() for group in groups}, reverse=True):
            group.rmdir()
        for name in ("etcd", "volumes", "lib", "varlog"):
            shutil.rmtree(self._directory / name, ignore_errors=True)
        (self._directory / "node.conf").unlink(missing_ok=True)  # the certificates expire


class KindCluster:
    """A kind cluster on the tests' own Docker Engine, with CloudNativePG and the real images. It needs the internet."""

    description = "kind, with CloudNativePG, the MongoDB operator and the real images"

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        engine.environment |= {"KUBECONFIG": str(engine.directory / "kind.conf"), HAS_OPERATORS: "1"}

    def start(self) -> None:
        """Create the cluster unless it exists, and install CloudNativePG."""
        if not self._engine.succeeds("inspect", "kind-control-plane"):
            self._require("kind", "create", "cluster", "--wait=10m")
            self._require("kubectl", "apply", "--server-side", "-f", CLOUDNATIVE_PG)
            self._require("kubectl", "-n", "cnpg-system", "rollout", "status", "deployment/cnpg-controller-manager")
        gateway = "--format={{.NetworkSettings.Networks.kind.Gateway}}"
        self._engine.environment[HOST_ADDRESS] = self._engine.docker("inspect", gateway, "kind-control-plane")

    def load_images(self, names: Sequence[str]) -> None:
        """Copy images from the engine."""
        self._require("kind", "load", "docker-image", *names)

    def run(self, *command: str | Path) -> int:
        """Run a program in the engine's network; return the exit code."""
        return self._engine.run_in_network(*command)

    def _require(self, *command: str) -> None:
        assert self.run(*command) == 0, command

    def stop(self) -> None:
        """Delete the cluster."""
        self.run("kind", "delete", "cluster")
