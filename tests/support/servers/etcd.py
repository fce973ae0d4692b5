"""etcd from PATH, for the tests of Patroni and Kubernetes."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, bare_environment, spawn, stop_process

ETCD = shutil.which("etcd")


def run_server(until_end, home, *words, ended_by=signal.SIGTERM, directory=None):
    command = ServerCommand(
        Path(words[0]).name, words, home / "log", bare_environment(home), directory or home, unprivileged=True
    )
    until_end.callback(stop_process, spawn(command), ended_by, 60)


def start_etcd(until_end, home):
    """Start one member; return its URL."""
    port = choose_port(set())
    url = f"http://127.0.0.1:{port}"
    peers = f"http://127.0.0.1:{choose_port({port})}"
    options = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--listen-peer-urls={peers}"]
    options += [f"--initial-advertise-peer-urls={peers}", f"--initial-cluster=default={peers}"]
    run_server(until_end, home, ETCD, *options)
    return url
