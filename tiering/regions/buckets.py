"""Pair the buckets of two regions for the mirror."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from tiering.errors import NotFound, SettingsError, TieringError
from tiering.regions.config import RegionConfiguration, open_bucket
from tiering.settings import RegionSettings
from tiering.stores.objects.backups import backup_objects, is_same_location
from tiering.stores.objects.directory import BackupDirectory
from tiering.stores.objects.inventory import Both, paired
from tiering.stores.objects.ownership import UNKNOWN_OWNER, require_ours
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.ports import ObjectStat, ObjectStore

OWN = ".tiering-mirror/"
"""The prefix of the mirror's deletion records in the target bucket. It is never copied."""

_SETTINGS = {"lake": "lake_bucket", "files": "files_bucket", "backups": "backup_bucket"}


@dataclass(frozen=True, slots=True)
class BucketPair:
    """A bucket and its mirror.

    Attributes:
        name: lake, files or backups.
        region: the target's region.
        excluded: key prefixes that are not copied.
    """

    name: str
    region: str
    source: S3Objects | BackupDirectory
    target: S3Objects
    excluded: tuple[str, ...] = ()

    def both(self) -> Iterator[Both]:
        """List both buckets and pair their objects by key."""
        return paired(self._listed(self.source), self._listed(self.target))

    def _listed(self, objects: ObjectStore) -> Iterator[ObjectStat]:
        return (stat for stat in objects.list() if not stat.key.startswith((OWN, *self.excluded)))


@dataclass
class BucketPairs:
    """The buckets that can be mirrored to a region.

    Attributes:
        problems: by name, why a bucket that the region should have cannot be mirrored.
        warnings: about buckets whose owner is unknown.
    """

    usable: list[BucketPair] = field(default_factory=list)
    problems: dict[str, TieringError] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


def find_pairs(regions: RegionConfiguration, source: str, target: str) -> BucketPairs:
    """Check each bucket of the target region. A witness without a database needs only those that its file names."""
    found, there = BucketPairs(), regions.places[target]
    is_witness = target == regions.policy.witness and not there.hot_pg_url
    try:
        for pair in _pairs(regions.places[source], there, target):
            is_named = _SETTINGS[pair.name] in there.model_fields_set
            try:
                found.warnings += filter(None, [require_ours(pair.target, _SETTINGS[pair.name], is_named=is_named)])
                found.usable.append(pair)
            except TieringError as exc:
                if is_named or not is_witness or not isinstance(exc, NotFound):
                    found.problems[pair.name] = exc
                elif exc.cause == UNKNOWN_OWNER:
                    found.warnings.append(f"no mirror of the {pair.name}, if you want one there: {exc}")
    except SettingsError as exc:
        found.problems["backups"] = exc
    return found


def _pairs(here: RegionSettings, there: RegionSettings, region: str) -> Iterator[BucketPair]:
    """Pair the buckets of two regions. A backup directory is never a target: it is mounted only in its own region."""
    if there.s3_url:
        yield BucketPair("lake", region, open_bucket(here, here.lake_bucket), open_bucket(there, there.lake_bucket))
        yield BucketPair("files", region, open_bucket(here, here.files_bucket), open_bucket(there, there.files_bucket))
    if there.s3_url or there.backup_s3_url:
        source, target = backup_objects(here), backup_objects(there)
        if isinstance(target, S3Objects) and not is_same_location(source, target):
            yield BucketPair("backups", region, source, target, ("lease/",))


def why_unmirrored(name: str, here: RegionSettings, there: RegionSettings) -> str:
    """Say why `there` has no mirror of a bucket; nothing if both regions share backups at a separate endpoint."""
    if name == "backups" and there.backup_dir:
        return "its backup location is a directory, to which the mirror cannot copy"
    if name == "backups" and is_same_location(backup_objects(here), backup_objects(there)):
        return "" if here.backup_s3_url not in (None, here.s3_url) else "its bucket is the primary's"
    return "the bucket does not exist, or may be another account's: see `tiering doctor`"
