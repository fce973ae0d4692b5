"""A command's start-up cost: `tiering plan` with nothing to plan."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from statistics import median

from pydantic import SecretStr

from benchmarks.ground import BenchmarkContext, as_values
from benchmarks.rows import WITH_MONGO, Group, Row, alternate, at_most
from benchmarks.world import PROJECT

DATABASE = "bench_commands"
SECONDS_MAX = 1.5

# Releases up to 0.8.0 leave DuckDB's objects frozen, with which DuckDB 1.5 aborts at exit on Python 3.14.
_UNFREEZE = "import atexit, gc, sys; atexit.register(lambda: 'duckdb' in sys.modules and gc.unfreeze())"
COMMAND = f"{_UNFREEZE}; from tiering.cli.main import main; main()"
ALL = f"import tiering.lifecycle.api, tiering.stores.lake.tables; {COMMAND}"
"""The modules that move data, which a command would import if imports were not deferred."""


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Install empty datasets and plan them, as the command does and with the unneeded modules imported."""
    url = SecretStr(ground.stack.mongo.url(DATABASE))
    own = {"hot_mongo_url": url, "warm_mongo_url": url, "files_bucket": "commands-files"}
    settings = ground.create(DATABASE).model_copy(update=own)
    variables = {f"TIERING_{name.upper()}": value for name, value in as_values(settings).items()}
    variables |= {"TIERING_POLICIES": str(PROJECT / "deployments" / "policies.yaml"), "PYTHONPATH": str(PROJECT)}
    seconds = partial(cpu_seconds, ground.directory, os.environ | variables)
    seconds(COMMAND, "install")
    pairs = alternate(lambda: seconds(COMMAND, "plan"), lambda: seconds(ALL, "plan"), ground.repeats)
    ours, peer = (median(found) for found in zip(*pairs, strict=True))
    note = "`tiering plan` on an empty stack: CPU seconds of its process"
    yield at_most("flow.plan", "s", ours, SECONDS_MAX, note, peer, "with all imported")
    ground.drop(DATABASE)


def cpu_seconds(directory: Path, variables: dict[str, str], code: str, *words: str) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    arguments = [sys.executable, "-c", code, *words, "--json"]
    subprocess.run(arguments, cwd=directory, env=variables, stdout=subprocess.DEVNULL, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


GROUPS = (Group(("flow.plan",), run, services=WITH_MONGO),)
