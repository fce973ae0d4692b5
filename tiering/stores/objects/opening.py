"""Create the clients of S3 buckets, and of a lake in a directory, from the settings.

These clients write without first checking that this installation owns the bucket. `stores/owner/` implements that
check.
"""

from __future__ import annotations

from pathlib import Path

from tiering.errors import Unsupported
from tiering.model.buckets import is_directory, parse_lake
from tiering.settings import RecoverySettings, RegionSettings, Settings
from tiering.stores.objects.client import TIMEOUT_SECONDS
from tiering.stores.objects.lake_directory import LakeDirectory
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.ports import Bucket


def open_unguarded_bucket(settings: Settings | RecoverySettings, name: str) -> Bucket:
    """Return a client for a bucket on the main S3 server, without the ownership check before writes.

    If `name` is an absolute path, the client is for the lake in that directory. In a drill, the files of that lake are
    in another directory, which the setting `lake` names.
    """
    if is_directory(name):
        root = parse_lake(settings.lake)
        return LakeDirectory(Path(root), recorded_path="" if root == name else name)
    return S3Objects(settings.s3_url, name, settings.s3_access_key, settings.s3_secret_key, settings.s3_region)


def open_region_bucket(region: RegionSettings, name: str, timeout_seconds: int = TIMEOUT_SECONDS) -> Bucket:
    """Return a client for the named bucket on a region's S3 server."""
    if is_directory(name):
        hint = "Move the lake to a bucket with `tiering lake move s3://BUCKET/PREFIX`."
        raise Unsupported("use", name, "regions need buckets to mirror, and this lake is a directory", hint)
    keys = region.s3_access_key, region.s3_secret_key, region.s3_region
    return S3Objects(region.s3_url or "", name, *keys, timeout_seconds=timeout_seconds, owner=region.s3_owner)
