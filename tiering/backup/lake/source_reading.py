"""List the objects in the S3 buckets independently of the backup code, to check that a backup is complete.

The backup code lists object versions. This module instead lists the current keys, and the files that Tiering's metadata
tables refer to.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

from tiering.backup.lake.inventory import LAKE, InventoryVersion
from tiering.backup.plan.source_inventory import SourceItem, SourceReading
from tiering.backup.stores.lake import ledger_references
from tiering.errors import NotFound
from tiering.model.buckets import strip_scheme
from tiering.stores.ports import ObjectStore
from tiering.stores.postgres.connection import Postgres


def read_buckets(buckets: Mapping[str, ObjectStore], ledger: Postgres | None, lake_name: str) -> SourceReading:
    """List the S3 objects that a complete backup must contain, with names such as `lake/<key>` and `files/<key>`.

    These are the objects that exist now, plus the files that Tiering's metadata tables (`ledger`) expect in the bucket
    `lake_name`.
    """
    reading = SourceReading()
    for role, bucket in buckets.items():
        size_bytes = 0
        for stat in bucket.list():
            reading.items[f"{role}/{stat.key}"] = SourceItem(stat.size, f"{stat.etag} {stat.modified_at}")
            # Metadata and compacted files are derived from the units' objects, and come and go.
            if role != LAKE or (stat.key.startswith("lake/") and "/joined/" not in stat.key):
                size_bytes += stat.size
        reading.content[role] = (size_bytes, size_bytes)
    with suppress(NotFound):  # there is no ledger before `tiering install`
        for reference in ledger_references(ledger) if ledger else ():
            path = strip_scheme(reference.location)
            if reference.is_needed and reference.sha256 and path.startswith(f"{lake_name}/"):
                name = LAKE + path.removeprefix(lake_name)
                reading.items.setdefault(name, SourceItem(reference.size, reference.sha256))
    return reading


def measure_objects(versions: Iterable[InventoryVersion]) -> dict[str, int]:
    """Return the size of each current object that a backup lists, even if the object could not be copied."""
    return {f"{version.bucket}/{version.key}": version.size for version in versions if version.is_current}
