"""A job for `benchmarks.child`, whose memory is measured: nothing is imported before it is called."""

from __future__ import annotations

from typing import Any


def ask_and_plan(values: dict[str, Any], queries: list[str]) -> dict[str, Any]:
    """Run queries, and plan the moves of the bars."""
    from benchmarks.world import DAY, NOW, opened
    from tiering.lifecycle import saved_plans
    from tiering.query.api import query
    from tiering.settings import Settings

    with opened(Settings(_env_file=None, **values), DAY) as (stores, dataset):
        saved_plans.make_plans(stores, [dataset], NOW)
        return {"rows": [query(stores, statement).num_rows for statement in queries]}
