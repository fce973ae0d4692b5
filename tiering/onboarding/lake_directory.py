"""Prepare a directory for the lake, and refuse a policy that needs S3."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from tiering import errors
from tiering.model import Dataset, Form
from tiering.model.buckets import describe_location, is_s3, parse_lake
from tiering.policy.kinds import list_s3_needs
from tiering.stores.hints import NEEDS_S3_HINT
from tiering.stores.objects.client import FILES_BUCKET_HINT
from tiering.stores.objects.lake_directory import LakeDirectory
from tiering.stores.opening import Stores


def require_suitable_stores(stores: Stores, datasets: Sequence[Dataset], *, enables_lock: bool = False) -> None:
    """Raise Unsupported if the policy asks for something that needs an S3 bucket, and there is none.

    The same goes for a path that the database cannot record.
    """
    for dataset in datasets:
        if dataset.form is Form.FILES and not stores.files.bucket:
            cause = "a dataset of files needs an S3 bucket of its own, and none is configured"
            raise errors.Unsupported("install", dataset.name, cause, FILES_BUCKET_HINT)
    if is_s3(stores.lake_bucket):
        return
    if not stores.lake_bucket.isascii():
        _require_utf8(stores)
    if enables_lock:
        stores.objects.enable_object_lock()
    needs = ["`regions` needs buckets to mirror"] if stores.policies.regions else []
    for dataset in datasets:
        needs += list_s3_needs(dataset)
    if needs:
        cause = f"the lake is the {describe_location(stores.lake_bucket)}, but {', and '.join(needs)}"
        raise errors.Unsupported("install", "the policy", cause, NEEDS_S3_HINT)


def _require_utf8(stores: Stores) -> None:
    with stores.warm.transaction("inspect", stores.warm.name, read_only=True) as connection:
        encoding = connection.get_parameter_status("server_encoding")
    if encoding != "UTF8":
        cause = f"the path is recorded in the database, whose encoding {encoding} may lack its characters"
        raise errors.Unsupported("use", stores.lake_bucket, cause, "Set TIERING_LAKE to a path of ASCII characters.")


def prepare_first_lake(stores: Stores, note: Callable[[str], None]) -> None:
    """If the lake is a directory, create it for an installation that never had a lake, and otherwise require it.

    Raises:
        StoreUnavailable: The installation has a lake, and this directory is not it. It may not be mounted.
    """
    if not isinstance(stores.objects, LakeDirectory):
        return
    try:
        stores.objects.require_bucket()
    except errors.StoreUnavailable:
        if stores.ownership.has_had_lake():
            raise
        stores.objects.initialize()
        note(f"Prepared the directory {stores.lake_bucket} for the lake.")


def initialize_lake(directory: Path) -> str:
    """Mark a new or empty directory, or the copy of a lake, as a lake. Return its absolute path."""
    try:
        location = parse_lake(str(directory.absolute()))
    except ValueError as exc:
        raise errors.BadArgument("use", str(directory), str(exc)) from None
    LakeDirectory(Path(location)).initialize()
    return location
