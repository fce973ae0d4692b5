"""The flow that scales does so where the policy file names the store, and says what it did."""

from __future__ import annotations

from pathlib import Path

import pytest

from flows.scaling import autoscale
from tests.support.setups.flow_runs import run
from tests.support.setups.table_dataset import POLICIES, InstalledTable
from tiering.embedded import Stack

pytestmark = pytest.mark.slow


def test_each_store_scales_where_the_policy_file_names_it(
    world: InstalledTable, stack: Stack, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for store, name in (("redis", "redis_cluster"), ("postgresql", "postgresql_replicas")):
        ended = run(autoscale, store=store)
        assert (ended.is_completed(), ended.name) == (True, "Skipped")
        assert str(ended.message).startswith(f"the policy file has no auto_scaling.{name}")
    own = tmp_path / "own.yaml"
    own.write_text(POLICIES.read_text() + "\nauto_scaling: {postgresql_replicas: {}}\n")
    monkeypatch.setenv("TIERING_POLICIES", str(own))
    try:
        ended = run(autoscale, store="postgresql")
        assert (ended.name, ended.message) == ("Completed", "out, 1 replica: 0 nodes, below the minimum of 1")
        assert stack.replicas.are_settled()
    finally:
        stack.set_replicas(0)
