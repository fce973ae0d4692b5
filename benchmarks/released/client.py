"""The client's import and its calls, beside earlier releases on the same servers."""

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
from benchmarks.released.client_calls import TIME
from benchmarks.released.compare import LATEST, NOISE
from benchmarks.rows import Group, Row, alternate, lower
from benchmarks.world import PROJECT
from tests.suites.upgrade.releases import check_out
from tests.support.setups.access_client import one_redis
from tests.support.setups.table_dataset import open_world
from tiering.lifecycle import install

RELEASE = "554dd816"
IMPORT = "released.client_import_cpu_s"
HIT = "released.client_hit_cpu_us"
LATEST_CALLS = {call: f"latest.client_{call}_cpu_us" for call in ("hit", "miss", "write_through", "write_behind")}
DESCRIPTIONS = {
    "hit": "a `get` of a cached bar",
    "miss": "a `get` that reads a row and caches it",
    "write_through": "a `write` of one row",
    "write_behind": "an analytical `write` of one bar, with its share of the flush",
}
DATABASE = "released_calls"
SIDES = ("ours", "released")
USERS = f"""
    INSERT INTO hot.user_configurations (user_id, settings, updated_at)
    SELECT side || n, '{{"theme": "light"}}', '2024-06-03Z'
    FROM unnest(ARRAY{list(SIDES)}) side, generate_series(0, 99999) n"""
"""More than the misses of a run at full size, each of which needs a row of its own."""


def _variables(project: Path) -> dict[str, str]:
    return os.environ | {"PYTHONPATH": str(project), "TIERING_POLICIES": str(project / "deployments/policies.yaml")}


def import_time(ground: BenchmarkContext) -> Iterator[Row]:
    code = "from tiering.access import open_access"
    ours, peer = (partial(cpu_seconds, project, _variables(project), code) for project in (PROJECT, check_out(RELEASE)))
    yield lower(IMPORT, "s", alternate(ours, peer, ground.size(3, 7)), RELEASE, 0.35, f"the whole process of `{code}`")


def _time_slice(client: subprocess.Popen[str], call: str) -> float:
    print(call, file=client.stdin, flush=True)
    return float(client.stdout.readline())


def cache_hit(ground: BenchmarkContext) -> Iterator[Row]:
    yield from _compare_calls(ground, {"hit": HIT}, RELEASE, 1.0)


def latest_calls(ground: BenchmarkContext) -> Iterator[Row]:
    yield from _compare_calls(ground, LATEST_CALLS, LATEST, ground.size(*NOISE))


def _compare_calls(ground: BenchmarkContext, row_names: dict[str, str], release: str, target: float) -> Iterator[Row]:
    command = [sys.executable, "-P", Path(__file__).with_name("client_calls.py")]
    clients = []
    settings = ground.create(DATABASE)
    with one_redis() as server, open_world(settings) as world, ExitStack() as processes:
        ground.admin(USERS, DATABASE)
        install.prepare_units(world.stores, world.dataset, TIME)
        values = as_values(settings) | {"redis_url": server.url.get_secret_value()}
        del values["policies"]  # each side reads its own
        for name, project in zip(SIDES, (PROJECT, check_out(release)), strict=True):
            variables = _variables(project) | {f"TIERING_{key.upper()}": value for key, value in values.items()}
            options = {"cwd": ground.directory, "env": variables, "stdout": subprocess.PIPE, "text": True}
            client = subprocess.Popen([*command, name], stdin=subprocess.PIPE, **options)
            clients.append(processes.enter_context(client))
        for call, row_name in row_names.items():
            ours, theirs = (partial(_time_slice, client, call) for client in clients)
            slices = ground.size(60, 300) if call == "hit" else ground.size(20, 100)
            note = f"the client's CPU time for {DESCRIPTIONS[call]}, by one caller, in alternating slices"
            yield lower(row_name, "us", alternate(ours, theirs, slices), release, target, note)


GROUPS = (
    Group((IMPORT,), import_time, services=()),
    Group((HIT,), cache_hit),
    Group(tuple(LATEST_CALLS.values()), latest_calls),
)
