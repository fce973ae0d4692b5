"""Choose, from the policy file, the commands that `tiering up` suggests to the user as next steps."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress

from tiering.context import load_policies
from tiering.context.schemas import is_shipped_table
from tiering.errors import NotFound, PolicyError, TieringError
from tiering.model import Dataset, Tier
from tiering.policy.classes import deployment_name
from tiering.policy.kinds import rules_of
from tiering.settings import configured_policies, load_settings, read_variables
from tiering.stores.ledger.definitions import has_been_installed
from tiering.stores.ledger.installation import is_ledger_installed
from tiering.stores.postgres.connection import Postgres


def first_commands() -> tuple[str, str]:
    """Return two shell commands to suggest: one creates and fills the tables, the other moves the first rows."""
    try:
        datasets = [dataset for dataset in load_policies(configured_policies()).datasets if dataset.is_tiered]
    except PolicyError:
        datasets = []
    moving = [dataset for dataset in datasets if dataset.policy.hot_age and "hot_to_warm" in rules_of(dataset).flows]
    if not moving:
        return "tiering policies lint && tiering install", "tiering plan"
    if is_shipped_table(moving[0]) and any(variables.get("TIERING_PLATFORM_URL") for variables in read_variables()):
        return "tiering install && tiering adopt copy", "tiering adopt verify"
    seed_command = " && tiering seed" if is_shipped_table(moving[0]) and not _may_have_data(datasets) else ""
    flow = "warm-to-cold" if moving[0].policy.skips_warm else "hot-to-warm"
    name = deployment_name(moving[0].policy.name)
    return f"tiering install{seed_command}", f"prefect deployment run '{flow}/{name}' --watch"


def is_installed() -> bool:
    """Return whether `tiering install` has been run for every tiered dataset. Return False if that cannot be
    determined.
    """
    try:
        settings = load_settings()
        names = [dataset.name for dataset in load_policies(settings.policies).datasets if dataset.is_tiered]
        with (
            closing(Postgres(settings.warm_pg_url, "warm PostgreSQL")) as database,
            database.transaction("inspect", "the ledger", read_only=True) as connection,
        ):
            has_ledger = is_ledger_installed(connection)
            return has_ledger and all(has_been_installed(connection, name) for name in names)
    except TieringError:
        return False


def _may_have_data(datasets: Sequence[Dataset]) -> bool:
    """Return whether a dataset has rows in any tier, or cannot be read. Test data must not be mixed with real data."""
    from tiering.lifecycle.planning import survey_dataset
    from tiering.stores.opening import open_stores

    try:
        settings = load_settings()
        with open_stores(settings, load_policies(settings.policies), migrates=False) as stores:
            for dataset in datasets:
                with suppress(NotFound):  # not installed yet
                    units, newest = survey_dataset(stores, dataset, is_routine=True)
                    if newest is not None or any(unit.tier is not Tier.HOT for unit in units):
                        return True
    except TieringError:
        return True
    return False
