"""The client's import and its cache hit, beside earlier releases on the same servers."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from benchmarks.flow.commands import cpu_seconds
from benchmarks.ground import BenchmarkContext, as_values
from benchmarks.released.compare import LATEST, NOISE
from benchmarks.rows import Group, Row, alternate, lower
from benchmarks.world import PROJECT
from tests.support.setups.access_client import one_redis
from tests.support.setups.table_dataset import open_world
from tests.upgrade.releases import check_out

RELEASE = "554dd816"
IMPORT = "released.client_import_cpu_s"
HIT = "released.client_hit_cpu_us"
LATEST_HIT = "latest.client_hit_cpu_us"


def _variables(project: Path) -> dict[str, str]:
    return os.environ | {"PYTHONPATH": str(project), "TIERING_POLICIES": str(project / "deployments/policies.yaml")}


def import_time(ground: BenchmarkContext) -> Iterator[Row]:
    code = "from tiering.access import open_access"
    ours, peer = (partial(cpu_seconds, project, _variables(project), code) for project in (PROJECT, check_out(RELEASE)))
    yield lower(IMPORT, "s", alternate(ours, peer, ground.size(3, 7)), RELEASE, 0.35, f"the whole process of `{code}`")


def _time_slice(reader: subprocess.Popen[str]) -> float:
    print(file=reader.stdin, flush=True)
    return float(reader.stdout.readline())


def cache_hit(ground: BenchmarkContext) -> Iterator[Row]:
    yield _compare_hits(ground, HIT, RELEASE, 1.0)


def latest_cache_hit(ground: BenchmarkContext) -> Iterator[Row]:
    yield _compare_hits(ground, LATEST_HIT, LATEST, ground.size(*NOISE))


def _compare_hits(ground: BenchmarkContext, row_name: str, release: str, target: float) -> Row:
    command = [sys.executable, "-P", Path(__file__).with_name("client_hits.py")]
    sides = []
    settings = ground.create("released_hits")
    with one_redis() as server, open_world(settings), ExitStack() as readers:
        values = as_values(settings) | {"redis_url": server.url.get_secret_value()}
        del values["policies"]  # each side reads its own
        for name, project in (("hits_ours", PROJECT), ("hits_released", check_out(release))):
            variables = _variables(project) | {f"TIERING_{key.upper()}": value for key, value in values.items()}
            options = {"cwd": ground.directory, "env": variables, "stdout": subprocess.PIPE, "text": True}
            reader = readers.enter_context(subprocess.Popen([*command, name], stdin=subprocess.PIPE, **options))
            sides.append(partial(_time_slice, reader))
        pairs = alternate(*sides, ground.size(60, 300))
    return lower(
        row_name,
        "us",
        pairs,
        release,
        target,
        "the client's CPU time for a `get` of a cached bar, by one caller, in alternating slices",
    )


GROUPS = (Group((IMPORT,), import_time, services=()), Group((HIT,), cache_hit), Group((LATEST_HIT,), latest_cache_hit))
