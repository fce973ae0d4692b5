"""Prepare a directory for the lake, and refuse a policy that needs S3."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from tiering import errors
from tiering.model import Dataset, Form
from tiering.model.buckets import is_directory, parse_lake
from tiering.stores.objects.client import FILES_BUCKET_HINT
from tiering.stores.objects.lake_directory import NEEDS_S3_HINT, LakeDirectory
from tiering.stores.opening import Stores


def require_suitable_stores(stores: Stores, datasets: Sequence[Dataset], *, enables_lock: bool) -> None:
    """Raise Unsupported if the policy asks for something that needs an S3 bucket, and there is none."""
    for dataset in datasets:
        if dataset.form is Form.FILES and not stores.files.bucket:
            cause = "a dataset of files needs an S3 bucket of its own, and none is configured"
            raise errors.Unsupported("install", dataset.name, cause, FILES_BUCKET_HINT)
    if not is_directory(stores.lake_bucket):
        return
    if enables_lock:
        stores.objects.enable_object_lock()
    needs = ["`regions` needs buckets to mirror"] if stores.policies.regions else []
    for dataset in datasets:
        if dataset.has_rows and dataset.lock:
            needs.append(f"`lock` of {dataset.name} needs S3 Object Lock")
        if dataset.has_rows and dataset.storage:
            needs.append(f"`storage` of {dataset.name} needs S3's storage classes")
    if needs:
        cause = f"the lake is the directory {stores.lake_bucket}, but {', and '.join(needs)}"
        raise errors.Unsupported("install", "the policy", cause, NEEDS_S3_HINT)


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
