"""Repair a dataset's Iceberg table after a restore, so that it lists exactly the files in Tiering's metadata.

The Iceberg catalog is in PostgreSQL and the Iceberg metadata files are on S3. After a restore of either, the catalog
may point to a metadata file that does not exist. The table is then created again, and its data files stay where they
are.
"""

from __future__ import annotations

from contextlib import suppress

from tiering import errors
from tiering.lifecycle.lake import ensure_table, is_deep_archived
from tiering.model import Tier
from tiering.model.text import plural
from tiering.recovery.reconcile.lake import DatasetObjects
from tiering.recovery.reconcile.run import ReconcileRun
from tiering.stores.lake.commit import lock_publisher
from tiering.stores.lake.file import LakeFile
from tiering.stores.ledger.compacted import forget_compacted, list_compacted
from tiering.stores.ledger.lake_catalog import forget_lake_table


def repair_table(run: ReconcileRun, objects: DatasetObjects) -> None:
    """Add and remove files in a dataset's Iceberg table, in one commit, so that it matches Tiering's metadata.

    A lost file remains listed, so that queries from other engines fail on it.
    """
    stores = run.stores
    name = run.dataset.name
    cold_units = {
        record.location: record
        for record in run.units.values()
        if record.tier is Tier.COLD and not is_deep_archived(record)
    }
    expected = {
        record.location: LakeFile(record.location, record.size_bytes, record.row_count)
        for record in cold_units.values()
    }
    with stores.warm.transaction("list compacted files of", name, read_only=True) as connection:
        compacted = list_compacted(connection, name)
    # A compacted file is usable only if it is intact and all its parts are still current. Otherwise its parts are
    # published in its place.
    broken = [
        file for file in compacted if file.location not in objects.listed or not cold_units.keys() >= set(file.parts)
    ]
    for file in set(compacted) - set(broken):
        for part in file.parts:
            del expected[part]
        expected[file.location] = LakeFile(file.location, file.size_bytes, file.row_count)

    published = _published_files(run)
    lost = {location for location, record in cold_units.items() if objects.is_missing(record)}
    add = [file for location, file in expected.items() if location not in (published or ()) and location not in lost]
    remove = sorted((published or set()) - expected.keys())
    if published is None:
        text = f"created the Iceberg table again with {plural(len(add), 'file')}, because its metadata is missing"
    else:
        text = f"added {plural(len(add), 'file')} to the Iceberg table and removed {len(remove):,}"
    if not (add or remove or broken or published is None) or not run.report_repair(None, text):
        return

    if published is None:
        with run.transaction() as connection:
            forget_lake_table(connection, name)
    ensure_table(stores, run.dataset, run.stored_columns(), [record.unit for record in run.units.values()])
    with run.transaction() as connection:
        lock_publisher(connection, name)
        if add or remove:
            stores.lake.apply(connection, stores.lake.stage(name, add=add, remove=remove))
        for file in broken:
            forget_compacted(connection, file)


def _published_files(run: ReconcileRun) -> set[str] | None:
    """Return the locations of the Iceberg table's data files, or None if some of its metadata files are missing."""
    stores = run.stores
    name = run.dataset.name
    if not stores.lake.exists(name):
        return set()
    if not stores.lake.metadata_location(name).startswith(stores.location(stores.lake.metadata_prefix(name))):
        return None  # it is in the bucket of another region
    with suppress(errors.NotFound):
        metadata_files = {stores.lake.metadata_location(name)}
        metadata_files |= {location for location in stores.lake.snapshot_files(name) if location.endswith(".avro")}
        # Compare with a listing: this process may have the missing files in its cache.
        if metadata_files <= {
            stores.location(stat.key) for stat in stores.objects.list(stores.lake.metadata_prefix(name))
        }:
            return {file.location for file in stores.lake.files(name)}
    return None
