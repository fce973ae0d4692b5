"""Implement `tiering uninstall`, which removes Tiering's objects from the databases.

All moved rows must first have been moved back to the application's tables. Tiering's metadata tables are dropped last,
so an interrupted uninstall can be repeated. S3 buckets and backups are kept. The record of who owns them is updated to
say that the installation has ended.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import product
from typing import Any

from tiering import errors
from tiering.backup import SLOT
from tiering.lifecycle import list_databases, retry_conflicts
from tiering.lifecycle.documents import BOOKKEEPING_COLLECTIONS, read_ownership
from tiering.lifecycle.integrity import require_reconciled, stores_of
from tiering.model import Form, Tier
from tiering.model.buckets import describe_location
from tiering.model.hints import LIFT_HOLD_HINT
from tiering.model.text import plural
from tiering.onboarding.stores import installed
from tiering.policy.spans import EARLIEST, LATEST
from tiering.stores.ledger import installation
from tiering.stores.ledger.kept_ranges import set_range_kept
from tiering.stores.ledger.records import OPEN_STATES
from tiering.stores.ledger.trash import has_open_erasure
from tiering.stores.ledger.units import append_audit
from tiering.stores.mongo.validator import refuse_writes
from tiering.stores.opening import Stores
from tiering.stores.owner.take_over import end_installation
from tiering.stores.postgres import history_views, partitions, slices
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, Postgres
from tiering.stores.postgres.ownership import find_foreign_names


def is_installed(stores: Stores) -> bool:
    """Return whether Tiering's metadata tables exist in the database."""
    return _in_transaction(stores.warm, installation.is_ledger_installed)


def find_uninstall_obstacles(stores: Stores) -> list[str]:
    """List what the user must do before Tiering can be uninstalled, such as moving rows back. Nothing is changed.

    Raises:
        NotReconciled: A database or bucket was restored, so Tiering's records of moved rows may be incomplete.
    """
    if not _in_transaction(stores.warm, installation.has_uninstall_begun):  # that run has removed high-water marks
        needs = frozenset[str]().union(*(stores_of(stores, dataset) for dataset in stores.policies.datasets))
        require_reconciled(stores, "uninstall", needs)
    names = _dataset_names(stores)
    obstacles = [text for name in names for text in _describe_tiered_rows(stores, name)]
    for name in sorted({hold.dataset for hold in stores.ledger.holds()}):
        obstacles.append(
            f"{name} has a legal hold, which also protects the old copies that are kept after moves. {LIFT_HOLD_HINT}"
        )
    if _in_transaction(stores.warm, has_open_erasure):
        obstacles.append(
            "An erasure has not finished. Run `tiering erase --user ID --reason TEXT` again for the same person."
        )
    for database in list_databases(stores):
        own_pattern = installed.own_names_pattern(names, _find_foreign_names(stores, database, names))
        if not obstacles and (objects := _in_transaction(database, installed.list_dependents, own_pattern)):
            obstacles.append(
                f"These objects depend on objects that would be dropped: {', '.join(objects)}. Change or drop them."
            )
        if objects := _in_transaction(database, installed.list_foreign_objects):
            obstacles.append(
                "These objects are in Tiering's schema, but were not created by Tiering: "
                f"{', '.join(objects)}. Move them with SET SCHEMA."
            )
        if _in_transaction(stores.warm, installation.has_backups) and _in_transaction(
            database, installed.is_slot_active, SLOT
        ):
            obstacles.append(
                f"The WAL archiver of {database.name} is running. Stop `tiering stream postgresql` or its service. "
                "If `tiering up` started the archiver, run `tiering down`."
            )
    return obstacles


def run_uninstall(stores: Stores, actor: str) -> list[str]:
    """Drop Tiering's triggers, schemas, collections and indexes, including its metadata and the copies kept for undo.

    Return a message for each thing that is left in place.

    Raises:
        PermanentError: Something prevents uninstalling, such as rows that are still moved. Nothing was dropped.
    """
    names = _dataset_names(stores)
    with stores.warm.transaction("uninstall", "the ledger") as connection:
        for name in names:  # no move can begin after the check
            set_range_kept(connection, name, EARLIEST, LATEST, is_kept=True)
        if obstacles := find_uninstall_obstacles(stores):
            raise errors.PermanentError("uninstall", "refused", " ".join(obstacles).removesuffix("."))
        append_audit(connection, actor, "uninstall", "", None, {})
    end_installation(stores.ownership, actor)
    if stores.hot_documents.is_configured:
        _remove_from_mongo(stores)
    leftovers = [text for database in list_databases(stores) for text in _remove_from_postgres(stores, database, names)]
    place = describe_location(stores.lake_bucket)
    return [*leftovers, f"The {place} and the backups stay, with copies of rows that had moved."]


def _remove_from_mongo(stores: Stores) -> None:
    for dataset in stores.policies.datasets:
        if dataset.form is Form.DOCUMENTS:
            refuse_writes(stores.hot_documents, dataset.hot_collection, ())
            installed.drop_own_indexes(stores.hot_documents, dataset.hot_collection)
            installed.drop_collections(reversed(read_ownership(stores, dataset).own))
    installed.drop_collections(product((stores.hot_documents, stores.warm_documents), BOOKKEEPING_COLLECTIONS))


def _find_foreign_names(stores: Stores, database: Postgres, names: Sequence[str]) -> list[str]:
    foreign_names = []
    for name in names:
        is_installed = _in_transaction(stores.warm, installation.has_recorded_table, name)
        foreign_names += _in_transaction(database, partial(find_foreign_names, is_installed=is_installed), name)
    return foreign_names


def _remove_from_postgres(stores: Stores, database: Postgres, names: Sequence[str]) -> Iterator[str]:
    foreign_names = _find_foreign_names(stores, database, names)
    own_pattern = installed.own_names_pattern(names, foreign_names)
    for table, triggers in _in_transaction(database, installed.list_triggers):
        _in_transaction(database, installed.drop_triggers, table, triggers)
    _in_transaction(database, history_views.drop_views)
    for relation in _in_transaction(database, installed.list_relations, own_pattern):
        _in_transaction(database, installed.drop_relation, *relation)
    for name in names:
        _in_transaction(database, slices.drop_cold_table, name)
    for dataset in stores.policies.datasets:
        if dataset.table and f"hot.{dataset.name}_late" not in foreign_names:
            _in_transaction(database, installed.drop_late_table, dataset.name)
    if _in_transaction(database, installed.is_slot_active, SLOT) is False:
        if _in_transaction(stores.warm, installation.has_backups):
            _in_transaction(database, installed.drop_slot, SLOT)
        else:
            yield f"The replication slot {SLOT} retains WAL. Drop it, unless another installation uses it."
    for schema in _in_transaction(database, installed.drop_schemas, own_pattern):
        yield f"The schema {schema} stays, because it is yours or has objects of yours."


def _describe_tiered_rows(stores: Stores, name: str) -> Iterator[str]:
    dataset = stores.policies.dataset(name)
    if dataset and dataset.form is Form.FILES:
        return
    units = {
        record.unit.begin for record in stores.ledger.units(name, fingerprints=False) if record.tier is not Tier.EXPIRED
    }
    units |= {move.unit.begin for move in stores.ledger.moves(name, OPEN_STATES)}
    remedy = (
        f"Run `tiering untier {dataset.root.name}`."
        if dataset
        else "Add the dataset to the policy file again, and untier it."
    )
    if units:
        yield f"{name} has {plural(len(units), 'time range')} outside the hot tier. {remedy}"
        return
    late = [] if _in_transaction(stores.hot, partitions.parent_table, f"hot.{name}_late") else [f"hot.{name}_late"]
    warm_tables = [partitions.warm_parent(name), partitions.compressed_parent(name)]
    for database, tables in ((stores.hot, [partitions.sealed_parent(name), *late]), (stores.warm, warm_tables)):
        foreign_names = _find_foreign_names(stores, database, [name])
        for table in _in_transaction(database, partitions.existing_relations, tables):
            if table not in foreign_names and _in_transaction(database, partitions.has_rows, table):
                if dataset and _in_transaction(stores.hot, installed.has_withheld_rows, dataset.root):
                    advice = f"To list, correct or drop the rows that were withheld, run `tiering withheld {name}`."
                elif table in late:
                    advice = f"{remedy} Delete the rows whose parent rows have expired."
                else:
                    advice = remedy
                yield f"{name} has rows in {table}. {advice}"


def _dataset_names(stores: Stores) -> list[str]:
    return sorted(
        {
            *_in_transaction(stores.warm, installation.known_datasets),
            *(dataset.name for dataset in stores.policies.datasets),
        }
    )


def _in_transaction[T](database: Postgres, function: Callable[..., T], *arguments: Any) -> T:
    """Call a function in its own transaction. One transaction for all tables could exhaust the server's locks."""

    def attempt() -> T:
        with database.transaction("uninstall from", database.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            return function(connection, *arguments)

    return retry_conflicts(attempt)
