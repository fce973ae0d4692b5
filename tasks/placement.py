"""The Prefect task that decides which data moves between tiers earlier or later than usual, and its artifact.

These decisions, called placement, depend on how often the data is read, and on its age and importance.
"""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING

from prefect import task

from tasks.artifacts import artifact_key, publish_table
from tasks.options import EFFECT
from tasks.stores import open_task_stores
from tiering import lifecycle
from tiering.lifecycle import planning
from tiering.model.text import format_time

if TYPE_CHECKING:
    from tiering.lifecycle.plan import PlacementDecision
    from tiering.lifecycle.planning import AppliedPlacement


@task(name="place dataset", task_run_name="place {dataset}", **EFFECT)
def place_dataset(dataset: str, now: datetime, owner: str, dry_run: bool) -> AppliedPlacement:
    """Score a dataset's time ranges by read frequency, age and importance, to decide which should move early or late.

    The decisions are saved, unless this is a dry run.
    """
    with open_task_stores() as stores:
        definition = planning.require_dataset(stores, dataset)
        if not dry_run:
            lifecycle.install_schemas(stores)
            lifecycle.install_dataset(stores, definition)
        return planning.place_dataset(stores, definition, now, owner, dry_run=dry_run)


def show_placement(applied: AppliedPlacement) -> None:
    """Publish a table of the decisions to move data early or late, with the parts of each score. Changes come first."""
    outcome = applied.outcome
    rows = [
        _decision_row(decision)
        for decision in sorted(outcome.decisions, key=lambda d: (d.pin is None, d.verb == "none"))
    ]
    symbols = ", ".join(score.symbol for score in outcome.hot_symbols[:50])
    text = (
        f"{outcome.dataset} at {format_time(outcome.now)}: {outcome.heat}; {len(outcome.changes)} of "
        f"{len(rows)} decisions write a pin, {len(applied.written)} written. Hot symbols: {symbols or 'none'}."
    )
    publish_table(rows, artifact_key("placement", outcome.dataset), text)


def _decision_row(decision: PlacementDecision) -> dict[str, object]:
    score = decision.score
    subject = f"{score.dataset} {score.begin:%Y-%m-%dT%H:%M}Z" if score.begin else score.dataset
    terms = {term.name: f"{term.value} ({term.threshold}): {term.contribution:+d}" for term in score.terms}
    total = {"total": score.total, "belongs": str(score.tier or "unknown")}
    action = {"transition": str(decision.transition or ""), "does": decision.verb, "what": decision.text}
    return {"subject": subject} | terms | total | action
