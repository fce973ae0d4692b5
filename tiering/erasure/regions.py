"""Erase people from the S3 buckets in other regions that mirror the Parquet files.

The databases in other regions are replicas, so they need no separate erasure.

A mirror bucket keeps deleted files for the undo period, including those that an erasure replaced. Any such file that
contains an erased person is deleted at once, with all its versions. Before that, the dataset's current files are copied
to the mirror. People are recognized by the hashes of their IDs, so a later run does not need the IDs.
"""

from __future__ import annotations

import tempfile
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field

import pyarrow as pa

from tiering import errors
from tiering.erasure import lake
from tiering.erasure.plan import OutstandingPlace, parse_unit_begin
from tiering.erasure.search import erased_names_in
from tiering.lifecycle import read_holds
from tiering.lifecycle.plan import ErasureRegistry
from tiering.lifecycle.schema import survey_subjects
from tiering.model import Dataset, Tier
from tiering.model.subjects import SubjectColumn
from tiering.stores.opening import Stores
from tiering.stores.ports import Bucket


@dataclass
class PurgeResult:
    """The result of erasing people from the S3 buckets of other regions.

    Attributes:
        deleted: The number of deleted objects in each region.
        left: The locations that could not be cleaned, each with the ID hashes of the affected people. None in place of
            the hashes means that everybody is affected.
    """

    deleted: dict[str, int] = field(default_factory=dict)
    left: list[tuple[OutstandingPlace, set[str] | None]] = field(default_factory=list)

    def unfinished_regions(self, subject_hashes: set[str]) -> set[str]:
        """Return the regions that could not be cleaned for any of the given people, and so need not be verified yet."""
        return {item.place for item, hashes in self.left if hashes is None or subject_hashes <= hashes}

    def outstanding(self, subject_hash: str) -> list[OutstandingPlace]:
        """List the locations in other regions from which this person could not be erased yet."""
        return [place for place, hashes in self.left if hashes is None or subject_hash in hashes]


def other_regions(stores: Stores) -> dict[str, Bucket | errors.TieringError]:
    """Map each other region to its S3 bucket of Parquet files, or to the error that occurred when connecting.

    Regions without such a bucket are left out.
    """
    regions: dict[str, Bucket | errors.TieringError] = {}
    for region, bucket in stores.open_regions().items():
        try:
            bucket.with_timeout(10).require_bucket()
            regions[region] = bucket
        except errors.NotFound:
            continue  # a witness
        except errors.TieringError as exc:
            regions[region] = exc
    return regions


def purge_regions(
    stores: Stores, registry: ErasureRegistry, erased_keys: Collection[str], *, dry_run: bool = False
) -> PurgeResult:
    """Delete the files that contain erased people from the S3 bucket of every other region.

    The function is idempotent. A region that fails is reported in the result's `left`. A dry run only checks which
    regions are reachable.
    """
    result = PurgeResult()
    for region, bucket in other_regions(stores).items():
        try:
            if isinstance(bucket, errors.TieringError):
                raise bucket
            if dry_run:
                continue
            survey = survey_subjects(stores)
            for dataset in (column.dataset for column in survey.subjects.values()):
                mirrored = _MirroredDataset(stores, region, bucket, dataset, survey.columns_of(dataset), result)
                mirrored.purge(registry, erased_keys)
            survey.require_searchable()
        except errors.TieringError as exc:
            until = "the region is reachable; `tiering mirror` or `tiering reconcile` then erases there"
            result.left.append((OutstandingPlace("region", region, exc.cause, until), None))
    return result


@dataclass(frozen=True)
class _MirroredDataset:
    """Deletes the files that contain erased people from one dataset's mirror in another region."""

    stores: Stores
    region: str
    bucket: Bucket
    dataset: Dataset
    columns: Sequence[SubjectColumn]
    purged: PurgeResult

    def purge(self, registry: ErasureRegistry, erased_keys: Collection[str]) -> None:
        prefixes = (f"lake/{self.dataset.name}/", self.stores.lake.metadata_prefix(self.dataset.name))
        # List the mirror first. In the other order, an object that is written and mirrored between the listings would
        # seem to have been deleted in this region.
        versions = [version for prefix in prefixes for version in self.bucket.versions(prefix)]
        local_keys = {stat.key for prefix in prefixes for stat in self.stores.objects.list(prefix)}
        surplus_keys = sorted({version.key for version in versions if not version.is_delete_marker} - local_keys)
        files = [key for key in surplus_keys if key.startswith(prefixes[0])]

        with ThreadPoolExecutor(lake.PARALLEL_READS, "erase-region") as pool:
            people = dict(zip(files, pool.map(lambda key: self._people_in(key, registry), files), strict=True))
            # None stands for an unreadable object, which may contain anybody.
            affected_files = {key: hashes for key, hashes in people.items() if hashes != set()}
            keys_to_delete = self._deletable_keys(affected_files, local_keys)
            # The column bounds in Iceberg's manifests contain values.
            keys_to_delete += [key for key in surplus_keys if key.endswith(".avro")]
            if not keys_to_delete:
                return

            # Copy the successors before deleting, or a failover in between would lose the other people's rows.
            mirror_keys = {version.key for version in versions if version.is_latest and not version.is_delete_marker}
            list(pool.map(self._copy_to_mirror, [key for key in local_keys - mirror_keys if key not in erased_keys]))

        with suppress(errors.ObjectLocked):
            self.bucket.delete(keys_to_delete)
        listed_keys = {version.key for prefix in prefixes for version in self.bucket.versions(prefix)}
        remaining_keys = listed_keys & set(keys_to_delete)
        for key in sorted(remaining_keys):
            lock = lake.object_lock_end(self.bucket, key)
            self._record_outstanding(
                key, "it is under object lock", f"{lock:%Y-%m-%d}" if lock else "it is deleted", people.get(key)
            )
        counts = self.purged.deleted
        counts[self.region] = counts.get(self.region, 0) + len(keys_to_delete) - len(remaining_keys)

    def _people_in(self, key: str, registry: ErasureRegistry) -> set[str] | None:
        """Return the ID hashes of the erased people who have rows in a Parquet file, or None if it is unreadable."""
        try:
            names = erased_names_in(self.stores, self.bucket, self.columns, key, registry)
        except errors.InDeepArchive, errors.CorruptCopy, pa.ArrowException:
            return None
        return {subject.first.subject_hash for subject, _ in names or ()}

    def _deletable_keys(self, people: Mapping[str, set[str] | None], local_keys: Collection[str]) -> list[str]:
        """Return the S3 keys of the mirrored files that may be deleted, and record why the other files must stay.

        A file must stay if it is under legal hold, or if it is the last copy of its time range.
        """
        name = self.dataset.name
        holds = read_holds(self.stores, self.dataset)
        cold = [r for r in self.stores.ledger.units(name, fingerprints=False) if r.tier is Tier.COLD]
        missing_begins = {record.unit.begin for record in cold if self.stores.key(record.location) not in local_keys}
        keys = []
        for key, hashes in people.items():
            begin = parse_unit_begin(key)
            if reason := holds.reason_for_copy(begin):
                self._record_outstanding(key, f"it is under legal hold: {reason}", "the hold is lifted", hashes)
            elif begin in missing_begins:
                self._record_outstanding(
                    key, "this region has no copy of its unit", "the unit's object is restored", hashes
                )
            else:
                keys.append(key)
        return keys

    def _copy_to_mirror(self, key: str) -> None:
        with (
            tempfile.TemporaryFile(dir=self.stores.scratch_dir) as file,
            suppress(errors.AlreadyExists, errors.NotFound),  # the mirror or the sweep was faster
        ):
            self.stores.objects.copy_to(self.bucket, key, file)

    def _record_outstanding(self, key: str, text: str, until: str, hashes: set[str] | None) -> None:
        self.purged.left.append((OutstandingPlace("region", self.region, f"{key}: {text}", until), hashes))
