"""Moves that stop just before their commit."""

from contextlib import contextmanager

from tests.corrections.notes import TODAY
from tiering.context import open_current_stores
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.plan.steps import MoveStep


@contextmanager
def stores_of(site, dataset):
    with site.entered(), open_current_stores() as stores:
        yield stores, stores.policies.dataset(dataset)


def stop_before_commit(site, dataset, transition):
    with stores_of(site, dataset) as (stores, definition):
        plan = lifecycle.plan_dataset(stores, definition, TODAY, [transition])
        assert plan.moves
        steps = [step for step in MoveStep if step is not MoveStep.COMMIT]
        lifecycle.run_moves(stores, lifecycle.begin_moves(stores, plan), TODAY, "a run that dies", steps)
