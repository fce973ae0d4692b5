"""A Dask scheduler and workers as separate processes on loopback."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import distributed

from tests.support.setups.flow_runs import PROJECT
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, inherited_environment, spawn, stop_process

WAIT_SECONDS_MAX = 120


@contextmanager
def dask_cluster(
    directory: Path, variables: dict[str, str], workers: int
) -> Iterator[tuple[distributed.Client, list[int]]]:
    """Once all workers are connected, yield a client and the process ids. Each worker has one thread."""
    address = f"tcp://127.0.0.1:{choose_port(set())}"
    pids = []
    scheduler = ["scheduler", "--host", address, "--no-dashboard", "--no-show"]
    worker = ["worker", address, "--nthreads", "1", "--no-dashboard", "--no-nanny", "--local-directory", str(directory)]
    with ExitStack() as ending:
        for name, arguments in (("scheduler", scheduler), *((f"worker-{n + 1}", worker) for n in range(workers))):
            command = [sys.executable, "-m", "dask", *arguments]
            log = directory / f"{name}.log"
            process = spawn(ServerCommand(name, command, log, inherited_environment() | variables, PROJECT))
            ending.callback(stop_process, process, signal.SIGKILL, 10.0)  # it has no state to save
            pids.append(process.pid)
        client = ending.enter_context(distributed.Client(address, timeout=WAIT_SECONDS_MAX, set_as_default=False))
        client.wait_for_workers(workers, timeout=WAIT_SECONDS_MAX)
        yield client, pids
