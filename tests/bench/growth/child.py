"""A job for `tests.bench.child`, whose memory is measured: nothing is imported before it is called."""

from __future__ import annotations

from typing import Any


def ask_and_plan(values: dict[str, Any], questions: list[str]) -> dict[str, Any]:
    """Answer questions, and plan the moves of the bars."""
    from tests.bench.world import DAY, NOW, opened
    from tiering.lifecycle import plans
    from tiering.query.api import query
    from tiering.settings import Settings

    with opened(Settings(_env_file=None, **values), DAY) as (stores, dataset):
        plans.make(stores, [dataset], NOW)
        return {"rows": [query(stores, question).num_rows for question in questions]}
