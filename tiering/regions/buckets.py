"""Match each S3 bucket of one region with the bucket in another region to which it is mirrored."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from tiering.errors import NotFound, SettingsError, TieringError
from tiering.regions.config import RegionConfiguration
from tiering.settings import RegionSettings
from tiering.stores.objects.backups import is_same_location, open_backup_location
from tiering.stores.objects.directory import BackupDirectory
from tiering.stores.objects.inventory import StatPair, pair_listings
from tiering.stores.objects.opening import open_region_bucket
from tiering.stores.objects.ownership import UNKNOWN_OWNER, require_own_bucket
from tiering.stores.ports import Bucket, ObjectStat, ObjectStore

MIRROR_PREFIX = ".tiering-mirror/"
"""The key prefix under which the mirror records pending deletions in the target bucket. It is never mirrored."""

_SETTINGS = {"lake": "lake_bucket", "files": "files_bucket", "backups": "backup_bucket"}


@dataclass(frozen=True, slots=True)
class BucketPair:
    """A source bucket, and the bucket in another region to which it is mirrored.

    Attributes:
        name: What the buckets contain: `lake` (Parquet files), `files` or `backups`.
        region: The name of the region that has the target bucket.
        excluded: Objects whose keys start with one of these prefixes are not copied.
    """

    name: str
    region: str
    source: Bucket | BackupDirectory
    target: Bucket
    excluded: tuple[str, ...] = ()

    def list_paired_objects(self) -> Iterator[StatPair]:
        """List both buckets and pair their objects by key."""
        return pair_listings(self._list_objects(self.source), self._list_objects(self.target))

    def _list_objects(self, objects: ObjectStore) -> Iterator[ObjectStat]:
        return (stat for stat in objects.list() if not stat.key.startswith((MIRROR_PREFIX, *self.excluded)))


@dataclass
class BucketPairs:
    """The buckets that can be mirrored to a region, and the problems with those that cannot.

    Attributes:
        problems: For each bucket that the region should have but that cannot be mirrored, the reason.
        warnings: Messages about target buckets whose owning account could not be determined.
    """

    usable: list[BucketPair] = field(default_factory=list)
    problems: dict[str, TieringError] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


def find_pairs(regions: RegionConfiguration, source: str, target: str) -> BucketPairs:
    """Match the source region's buckets with the target region's, and check which can be mirrored.

    A region that has no database and only records which region is the primary (the witness) needs only the buckets that
    its settings file lists.
    """
    pairs = BucketPairs()
    remote = regions.places[target]
    is_witness = target == regions.policy.witness and not remote.hot_pg_url
    try:
        for pair in _pair_buckets(regions.places[source], remote, target):
            is_named = _SETTINGS[pair.name] in remote.model_fields_set
            try:
                if warning := require_own_bucket(pair.target, _SETTINGS[pair.name], is_named=is_named):
                    pairs.warnings.append(warning)
                pairs.usable.append(pair)
            except TieringError as exc:
                if is_named or not is_witness or not isinstance(exc, NotFound):
                    pairs.problems[pair.name] = exc
                elif exc.cause == UNKNOWN_OWNER:
                    pairs.warnings.append(f"no mirror of the {pair.name}, if you want one there: {exc}")
    except SettingsError as exc:
        pairs.problems["backups"] = exc
    return pairs


def _pair_buckets(origin: RegionSettings, remote: RegionSettings, region: str) -> Iterator[BucketPair]:
    """Match the buckets of the region `origin` with those of the region `remote`.

    A backup directory is never used as a target, because it is mounted only in its own region.
    """
    if remote.s3_url:
        yield BucketPair(
            "lake",
            region,
            open_region_bucket(origin, origin.lake_bucket),
            open_region_bucket(remote, remote.lake_bucket),
        )
        yield BucketPair(
            "files",
            region,
            open_region_bucket(origin, origin.files_bucket),
            open_region_bucket(remote, remote.files_bucket),
        )
    if remote.s3_url or remote.backup_s3_url:
        source = open_backup_location(origin)
        target = open_backup_location(remote)
        if isinstance(target, Bucket) and not is_same_location(source, target):
            yield BucketPair("backups", region, source, target, ("lease/",))


def unmirrored_reason(name: str, origin: RegionSettings, remote: RegionSettings) -> str | None:
    """Explain why the region `remote` has no mirror of the bucket `name`.

    Return None if no mirror is needed, because both regions keep their backups in the same bucket on a separate S3
    server.
    """
    if name == "backups" and remote.backup_dir:
        return "the region's backup location is a directory, to which the mirror cannot copy"
    if name == "backups" and is_same_location(open_backup_location(origin), open_backup_location(remote)):
        return (
            None
            if origin.backup_s3_url not in (None, origin.s3_url)
            else "the region uses the same bucket as the primary region"
        )
    return "the bucket does not exist, or may be another account's: see `tiering doctor`"
