"""Prefect tasks that trim the collections behind the gateway."""

from __future__ import annotations

from datetime import datetime

from prefect import task

from tasks.options import EFFECT, PLAN
from tasks.outcomes import failed_if
from tasks.stores import opened
from tasks.watchdog import watched
from tiering.model.text import plural
from tiering.settings import load_settings


@task(name="list trimmed collections", **PLAN)
@watched()
def list_collections() -> list[str]:
    """List the collections for which an operator has started trimming."""
    from tiering.gateway import api

    return api.scheduled(load_settings())


@task(name="trim", task_run_name="trim {collection}", **EFFECT)
def trim(collection: str, now: datetime) -> str:
    """Trim one collection and describe the result."""
    from tiering.gateway import api

    with opened() as stores:
        results = api.trim(stores, load_settings(), [collection], now, lambda count, name: None, starts=False)
    done = results[0] if results else api.TrimResult(collection)
    text = f"{collection}: {plural(done.trimmed, 'document')} trimmed, {done.postponed:,} postponed"
    return failed_if(done.problem, text)
