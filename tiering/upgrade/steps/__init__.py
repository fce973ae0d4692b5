"""Numbered steps that convert, once, what earlier releases have stored outside the ledger.

A migration of the ledger lists the steps that it needs in `tiering.pending_step`. They run at the start of an
installation, and of an operation that changes rows. A restore of an old backup repeats the migration, and so the steps.
A restore of another store leaves no trace in that table, so `tiering install` and `tiering reconcile` run every step.

Each step is a module with a function `run`. It is safe to repeat, to kill and to run concurrently, and it writes
nothing if there is nothing to convert. Backups and restores run no step, because they must work while a store is down.
"""

from __future__ import annotations

import importlib

from tiering.stores.ledger.pending_steps import finish_step, list_pending_steps
from tiering.stores.opening import Stores

STEPS = {1: "s1_erasure_records", 2: "s2_frozen_chunks", 3: "s3_advice_functions"}
"""The module of each step, by number. A module is imported only when its step runs."""


def run_upgrade_steps(stores: Stores, *, repeats: bool = False) -> None:
    """Run the pending steps in order, or all steps with `repeats`. If none is pending, this takes one query.

    Raises:
        TieringError: A step failed, for example because a store is down. It stays pending.
    """
    pending_numbers = list_pending_steps(stores.warm)
    for number, module in STEPS.items():
        if repeats or number in pending_numbers:
            importlib.import_module(f"{__name__}.{module}").run(stores)
        if number in pending_numbers:
            finish_step(stores.warm, number)
