"""Warn if the backup schedule in the policy file does not fit the rest of the file.

The recovery objectives and the setting `wait_for_backup` both rely on backups being scheduled. These checks are part of
`tiering policies lint`.
"""

from __future__ import annotations

from collections.abc import Iterator

from tiering.model import Policies
from tiering.model.backup import BackupMethod, BackupStrategy, StoreName
from tiering.model.recovery import Component, Objective, Objectives
from tiering.policy import backups, recovery
from tiering.policy.kinds import rules_of

Mismatch = tuple[str, str, str, str]
"""A lint warning, as a tuple of the key in the policy file, the warning's code, its text and its remedy."""

_COVERED_BY = {
    StoreName.POSTGRESQL: Component.POSTGRESQL_PRIMARY,
    StoreName.MONGODB: Component.MONGODB,
    StoreName.REDIS: Component.REDIS,
    StoreName.LAKE: Component.ARCHIVAL_DATA,
    StoreName.APPLICATION_DATA: Component.ARCHIVAL_DATA,
    StoreName.CONFIGURATION: Component.BATCH_JOBS,
}
_WITHOUT_RPO = (StoreName.REDIS, StoreName.CONFIGURATION)


def find_mismatches(text: str, file: str, policies: Policies) -> Iterator[Mismatch]:
    """Yield lint warnings where the backup schedule does not fit the rest of the policy file.

    A warning is given if a move or a recovery objective needs a backup that is missing or too rare, or if no disaster
    recovery test restores a backup.
    """
    strategy = backups.parse_strategy(text, file)
    yield from _find_endless_waits(policies, strategy)
    if objectives := recovery.find_objectives(text, file):
        for tier in objectives.tiers:
            yield from _find_unmet_needs(tier, strategy)
        yield from _find_undrilled_stores(objectives, strategy)


def _find_endless_waits(policies: Policies, strategy: BackupStrategy) -> Iterator[Mismatch]:
    for dataset in (dataset for dataset in policies.datasets if dataset.wait_for_backup and dataset.is_tiered):
        stores = rules_of(dataset).awaited_backups(dataset)
        for store in (store for store in stores if strategy.of(store) is None):
            text = (
                f"the dataset's rows wait for a backup of {store}, but no such backup is scheduled, so they do not "
                "move or expire"
            )
            remedy = (
                f"Add {store} to backup_strategy, remove wait_for_backup, or run `tiering backup {store}` yourself."
            )
            yield f"datasets.{dataset.name}.wait_for_backup", "waits_for_no_backup", text, remedy


def _find_unmet_needs(tier: Objective, strategy: BackupStrategy) -> Iterator[Mismatch]:
    key = f"{recovery.SECTION}.tiers.{tier.tier}"
    for store in (store for store in StoreName if store in tier.stores):
        users = ", ".join(dict.fromkeys(probe.component for probe in tier.probes if store in probe.stores))
        if (rules := strategy.of(store)) is None:
            text = f"{store} is not backed up, so drills cannot recover {users}"
            yield (
                key,
                "not_backed_up",
                text,
                f"Add {store} to backup_strategy, or remove those components from the recovery group.",
            )
        elif store not in (*strategy.archived, *_WITHOUT_RPO) and backups.longest_backup_gap(rules) > tier.rpo:
            text = f"backups of {store} are further apart than the RPO, so drills of {users} can miss the RPO"
            may_archive = store in backups.LOG_STORES and rules.method is not BackupMethod.LOGICAL
            advice = "Write `log: continuous`" if may_archive else "Back the store up more often"
            yield f"{key}.rpo", "rpo_too_short", text, f"{advice}, or choose a longer RPO."


def _find_undrilled_stores(objectives: Objectives, strategy: BackupStrategy) -> Iterator[Mismatch]:
    drilled_stores = {store for tier in objectives.tiers for store in tier.stores}
    for store in (rules.store for rules in strategy.stores if rules.store not in drilled_stores):
        text = "no recovery group needs this store, so no drill restores it"
        remedy = f"Add {_COVERED_BY[store]} to a recovery group under `tiers`."
        yield f"{backups.SECTION}.{store}", "never_drilled", text, remedy
    for name in objectives.unused:
        key = f"{recovery.SECTION}.components.{name}"
        yield (
            key,
            "unused_component",
            "this component is not in any recovery group",
            "Add the component to a group under `tiers`, or remove it.",
        )
