"""Create the clients of S3 buckets, and of a lake in a directory or on Azure, from the settings.

These clients write without first checking that this installation owns the bucket. `stores/owner/` implements that
check.
"""

from __future__ import annotations

from pathlib import Path

from tiering.errors import Unsupported
from tiering.model.buckets import describe_location, is_directory, is_s3, parse_lake
from tiering.settings import RecoverySettings, RegionSettings, Settings
from tiering.stores.hints import LAKE_TO_S3_HINT
from tiering.stores.objects.azure import open_container
from tiering.stores.objects.client import TIMEOUT_SECONDS
from tiering.stores.objects.lake_directory import LakeDirectory
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.ports import Bucket


def open_unguarded_bucket(settings: Settings | RecoverySettings, name: str) -> Bucket:
    """Return a client for a bucket on the main S3 server, without the ownership check before writes.

    If `name` is an absolute path or a location on Azure, the client is for the lake there. In a drill, the files of
    such a lake are in another directory, which the setting `lake` names.
    """
    if is_s3(name):
        return S3Objects(settings.s3_url, name, settings.s3_access_key, settings.s3_secret_key, settings.s3_region)
    root = parse_lake(settings.lake)
    if is_directory(root):
        return LakeDirectory(Path(root), recorded_path="" if root == name else name)
    return open_container(name, settings.azure_connection_string)


def open_region_bucket(region: RegionSettings, name: str, timeout_seconds: int = TIMEOUT_SECONDS) -> Bucket:
    """Return a client for the named bucket on a region's S3 server."""
    if not is_s3(name):
        cause = f"regions need S3 buckets to mirror, and this lake is the {describe_location(name)}"
        raise Unsupported("use", name, cause, LAKE_TO_S3_HINT)
    keys = region.s3_access_key, region.s3_secret_key, region.s3_region
    return S3Objects(region.s3_url or "", name, *keys, timeout_seconds=timeout_seconds, owner=region.s3_owner)
