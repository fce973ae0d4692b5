"""Implement `tiering install`, which creates the tables and buckets that the policy file requires."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime

from tiering import errors
from tiering.backup import create_bucket
from tiering.backup.api import backed_up_stores
from tiering.context import select_datasets
from tiering.lifecycle import (
    evolve_lake_table,
    follow_moved_rows,
    install_dataset,
    install_tables,
    outdate_keys,
    prepare_units,
    record_retention,
)
from tiering.lifecycle.compliance import reapply_holds, synchronize_records
from tiering.lifecycle.schema import (
    create_buckets,
    require_applicable_policies,
    require_movable,
    require_own_stores,
    require_sources,
    survey_subjects,
)
from tiering.model import Dataset, Form
from tiering.model.backup import StoreName
from tiering.model.text import plural
from tiering.onboarding.buckets import report_new_bucket, require_capable_buckets, survey_buckets, used_buckets
from tiering.onboarding.lake_directory import prepare_first_lake, require_suitable_stores
from tiering.settings import Settings
from tiering.stores.opening import Stores
from tiering.stores.postgres.moved_keys.constraints import describe_refused_deletes, find_guard_obstacles
from tiering.stores.postgres.moved_keys.index import has_guards


@dataclass(frozen=True, slots=True)
class InstalledDataset:
    """The result of installing one dataset.

    `columns` is its number of columns. `units_adopted` is the number of time ranges whose rows were taken out of its
    catch-all partition for late rows.
    """

    dataset: str
    columns: int
    units_adopted: int


def install_policy(
    settings: Settings,
    stores: Stores,
    now: datetime,
    actor: str,
    warn: Callable[[str], None],
    *,
    data_class: str | None,
    enables_lock: bool,
    allowed_publications: Sequence[str],
    rebuilds_keys: bool = False,
) -> list[InstalledDataset]:
    """Create or update Tiering's metadata tables, the buckets or the lake's directory, and the tables of each dataset.

    If `data_class` is given, only the datasets of that class are installed. The function is idempotent.
    """
    moving = [dataset for dataset in stores.policies.datasets if dataset.is_tiered]
    datasets = select_datasets(stores.policies, data_class=data_class) if data_class else moving
    require_suitable_stores(stores, datasets, enables_lock=enables_lock)
    require_sources(stores, datasets)
    all_buckets = used_buckets(settings, stores)
    prepare_first_lake(stores, warn)
    survey = survey_buckets(all_buckets, warn)
    buckets = {} if survey.is_denied else all_buckets  # each step would repeat the warning
    if not stores.ownership.survey(buckets).refusal:  # only the owner may probe, and it does so before it claims
        buckets = require_capable_buckets(buckets, stores.ownership.installation_id())
    require_own_stores(stores)
    if stores.has_mongo and StoreName.MONGODB in backed_up_stores(settings):
        _warn_of_empty_mongo(settings, warn)
    install_tables(stores, allowed_publications)
    if enables_lock or not survey.is_denied:
        create_buckets(stores, enables_lock=enables_lock)
        if backed_up_stores(settings):
            create_bucket(settings)
    for name in survey.missing_names:
        report_new_bucket(name, all_buckets[name], warn)
    buckets = require_capable_buckets(buckets, stores.ownership.installation_id())
    require_own_stores(stores)  # claims the new buckets
    require_capable_buckets(buckets, stores.ownership.installation_id())  # those that are probed by their claim
    reapply_holds(stores, actor)
    synchronize_records(stores)
    require_applicable_policies(stores, datasets)
    installed = []
    for dataset in datasets:
        was_guarded = _is_guarded(stores, dataset)
        columns = install_dataset(stores, dataset)
        if not was_guarded and _is_guarded(stores, dataset):
            _describe_guards(stores, dataset, warn)
        if dataset.cascade:
            _warn_of_idle_cascade(stores, dataset, warn)
        evolve_lake_table(stores, dataset)
        record_retention(stores, dataset)
        adopted = prepare_units(stores, dataset, now)
        installed.append(InstalledDataset(dataset.name, len(columns), len(adopted)))
        if dataset.form is Form.DOCUMENTS and dataset.is_tiered:
            _warn_of_collection(stores, dataset, warn)
        try:
            require_movable(stores, dataset)
        except errors.SchemaMismatch as exc:  # no failure: containers start the workers and archivers after this
            warn(f"The moves of {dataset.name} are paused: {exc.cause}. {exc.hint}")
    if rebuilds_keys:
        outdate_keys(stores, datasets)
    for dataset in datasets:
        _index_moved_keys(stores, dataset, warn)
    for problem in survey_subjects(stores, datasets if data_class else None).problems:
        if problem.effect.is_outstanding:
            warn(f"An erasure cannot search {problem.dataset}: {problem.cause}. {problem.remedy}")
    return installed


def _is_guarded(stores: Stores, dataset: Dataset) -> bool:
    if not dataset.is_tiered_table:
        return False
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        return has_guards(connection, dataset.name)


def _describe_guards(stores: Stores, dataset: Dataset, warn: Callable[[str], None]) -> None:
    """Say which of the application's writes will fail from now on, if the table already has moved rows."""
    if not stores.ledger.unit_bounds(dataset.name):
        return
    warn(
        f"The unique indexes and foreign keys of {dataset.hot_table} now also cover its moved rows, so a write that "
        f"conflicts with one of them fails. To turn that off, add `guard_constraints: false` to {dataset.root.name}."
    )
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        for text in describe_refused_deletes(connection, dataset):
            warn(text)


def _warn_of_idle_cascade(stores: Stores, dataset: Dataset, warn: Callable[[str], None]) -> None:
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        for obstacle in find_guard_obstacles(connection, dataset):
            if not obstacle.is_blocking:
                warn(f"{dataset.name}: {obstacle.cause}. {obstacle.remedy}")


def _index_moved_keys(stores: Stores, dataset: Dataset, warn: Callable[[str], None]) -> None:
    """Index the keys of rows that moved without a guard, and report those that already violate a constraint."""
    rebuilt = follow_moved_rows(stores, [dataset], is_install=True)
    for name, count in rebuilt.orphan_counts.items():
        warn(
            f"The foreign key {name} finds no referenced row for {plural(count, 'moved row')} of {dataset.name}. "
            "Insert the missing rows again, or remove the moved ones with "
            f"`tiering delete {dataset.root.name} --where CONDITION`."
        )
    if rebuilt.row_count:
        from tiering.query import find_reused_keys  # imports DuckDB

        for finding in find_reused_keys(stores, [dataset]):
            warn(f"{finding.subject}: {finding.text}. {finding.remedy}")


def _warn_of_empty_mongo(settings: Settings, warn: Callable[[str], None]) -> None:
    """Warn if a MongoDB server appears to have lost its data.

    This is not an error, so that containers still go on to start PostgreSQL's archiver.
    """
    from tiering.backup import empty_server_error, find_empty_mongo_sources, open_catalogue  # imports MongoDB's driver

    with suppress(errors.SettingsError):  # there is no vault yet
        for source in find_empty_mongo_sources(settings, open_catalogue(settings)):
            error = empty_server_error(StoreName.MONGODB, source)
            warn(f"{error.subject}: {error.cause}. {error.hint}")


def _warn_of_collection(stores: Stores, dataset: Dataset, warn: Callable[[str], None]) -> None:
    from tiering.stores.mongo.obstacles import find_move_obstacles, find_validator_obstacles  # imports MongoDB's driver

    for obstacle in find_move_obstacles(stores.hot_documents, dataset):
        warn(f"The moves of {dataset.name} are paused: {obstacle.cause}. {obstacle.remedy}")
    for obstacle in find_validator_obstacles(stores.hot_documents, dataset):
        warn(f"{dataset.name}: {obstacle.cause}. {obstacle.remedy}")
