"""Create the S3 buckets, and create the hot tables for which a SQL script is provided, during `tiering install`.

No other command creates them.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from tiering import errors
from tiering.context.schemas import read_schema
from tiering.lifecycle.schema.dropped_tables import find_dropped
from tiering.lifecycle.schema.hot_table import missing_tables_remedy
from tiering.model import Dataset, Form, Policies, Tier
from tiering.model.buckets import IF_NONE_MATCH
from tiering.model.text import plural
from tiering.policy.kinds import needs_files_bucket
from tiering.stores.advisory_locks import Lock
from tiering.stores.opening import Stores
from tiering.stores.owner.plan import FILES
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute, take_advisory_lock

log = logging.getLogger(__name__)


def require_sources(stores: Stores, datasets: Sequence[Dataset]) -> None:
    """Check that each dataset has a hot table, a script that creates it, or a MongoDB server. Changes nothing.

    Raises:
        PolicyError: a script is unreadable.
        SettingsError: there are datasets of documents, and no MongoDB server.
        NotFound: a hot table is missing, and was not dropped; the hint has the statement to start from.
    """
    scripted_names = {dataset.name for dataset in stores.policies.datasets if read_schema(stores.policies, dataset)}
    document_datasets = [dataset.name for dataset in datasets if dataset.form is Form.DOCUMENTS]
    if document_datasets and not stores.hot_documents.is_configured:
        from tiering.stores.mongo.errors import missing_url_error  # imports MongoDB's driver

        raise missing_url_error(", ".join(document_datasets))

    unscripted_tables = [
        dataset
        for dataset in datasets
        if dataset.form is Form.TABLE and dataset.name not in scripted_names and not find_dropped(stores, [dataset])
    ]
    with stores.hot.transaction("inspect", "hot tables", read_only=True) as connection:
        missing = []
        for dataset in unscripted_tables:
            if not partitions.relation_exists(connection, partitions.hot_parent(dataset)):
                missing.append(dataset)
        if missing:
            subject = ", ".join(partitions.hot_parent(dataset) for dataset in missing)
            raise errors.NotFound(
                "install", subject, "the database has no such table", missing_tables_remedy(connection, missing)
            )


def has_file_datasets(policies: Policies) -> bool:
    """Return whether the policy file contains a dataset of plain files on S3, rather than only tables and
    collections.
    """
    return any(dataset.form is Form.FILES for dataset in policies.datasets)


def require_own_stores(stores: Stores) -> None:
    """Check that the reachable buckets and MongoDB servers belong to this database, and claim those without an owner.

    Raises:
        NotOwner: The database is a copy, or a bucket or server belongs to another installation.
    """
    has_files = has_file_datasets(stores.policies)
    stores.ownership.require("install", [name for name in stores.ownership.holders if has_files or name != FILES])


def create_hot_tables(stores: Stores) -> None:
    """Run the script of each dataset whose hot table does not exist, all in one transaction.

    Raises:
        SchemaMismatch: a script does not create its table.
    """
    scripts = [(dataset, read_schema(stores.policies, dataset)) for dataset in stores.policies.datasets]
    script_names = dict.fromkeys(dataset.schema for dataset, _ in scripts if dataset.schema)
    subject = ", ".join(script_names) or "application tables"
    with stores.hot.transaction("install", subject) as connection:
        take_advisory_lock(connection, Lock.INSTALL)
        for dataset, script in scripts:
            table = partitions.hot_parent(dataset)
            if not script or partitions.relation_exists(connection, table):
                continue
            execute(connection, script)
            if not partitions.relation_exists(connection, table):
                hint = f"Write the table's name with its schema: CREATE TABLE {table} …"
                raise errors.SchemaMismatch("install", dataset.schema, f"this SQL script does not create {table}", hint)


def locked_datasets(policies: Policies) -> list[str]:
    """List the datasets whose Parquet files need S3 Object Lock."""
    return [dataset.name for dataset in policies.datasets if dataset.lock and dataset.is_tiered and dataset.has_rows]


def create_buckets(stores: Stores, *, enables_lock: bool = False) -> None:
    """Create the buckets for the cold tier and for any datasets of files if they are missing. A failure is only logged.

    Both buckets are versioned, and the cold tier's has Object Lock if a dataset needs it. An existing bucket only gets
    Object Lock with `enables_lock`, because that cannot be undone. A failure to enable it is raised.

    A missing bucket that should contain moved data is not created, because an empty bucket would hide the loss.
    """
    locked_names = locked_datasets(stores.policies)
    for bucket, is_lake in ((stores.objects, True), (stores.files, False)):
        if not (is_lake or needs_files_bucket(stores.policies)):
            continue
        try:
            exists, is_versioned, _ = bucket.describe_bucket()
            if not exists and (count := _count_units(stores, is_lake)):
                text = plural(count, "unit")
                log.warning(
                    "The bucket %s is missing, but Tiering's records show %s in it. Restore the bucket.",
                    bucket.bucket,
                    text,
                )
            elif not exists or not (is_lake or is_versioned):
                # Elsewhere, versioning ends create-only writes (OSS, COS) or cannot be listed (Google).
                is_standard = bucket.endpoint.create_only == IF_NONE_MATCH
                versioned = is_standard or (not is_lake and has_file_datasets(stores.policies))
                bucket.ensure_bucket(versioned=versioned, lockable=is_lake and bool(locked_names))
            elif is_lake and locked_names and not enables_lock and not bucket.is_lockable():
                text = "bucket %s has no Object Lock, which %s needs: run `tiering install --enable-object-lock`"
                log.warning(text, bucket.bucket, ", ".join(locked_names))
        except errors.TieringError as exc:  # the hot and warm tiers work without it
            log.warning("bucket %s was not checked or created: %s", bucket.bucket, exc)
            # Both buckets are at one endpoint, so the next would only wait for the same outage.
            if isinstance(exc, errors.TransientError):
                break
    if enables_lock and not stores.objects.is_lockable():
        stores.objects.enable_object_lock()


def _count_units(stores: Stores, in_lake: bool) -> int:
    datasets = [dataset for dataset in stores.policies.datasets if (dataset.form is Form.FILES) != in_lake]
    records = (record for dataset in datasets for record in stores.ledger.units(dataset.name, fingerprints=False))
    return sum(record.tier is Tier.COLD or not in_lake for record in records)
