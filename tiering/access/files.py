"""Upload, list and download the files of a dataset, such as models or reports, in bounded memory.

The application client and the `tiering files` commands use this module. A stored file is never replaced, so a write
cannot race with a legal hold or an object lock. A new version of a file needs a new name.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import datetime
from pathlib import Path
from typing import IO

from tiering import errors
from tiering.access.plan.stored_files import StoredFile, file_key
from tiering.lifecycle import list_objects_by_unit
from tiering.lifecycle.lake import require_restored
from tiering.lifecycle.plan import nearest_class, tier_of
from tiering.model import Dataset, Tier
from tiering.process.files import replace_file
from tiering.stores.ledger.objects import ObjectRecord
from tiering.stores.opening import Stores

LocalFile = str | os.PathLike[str] | IO[bytes]
CHUNK_BYTES = 1 << 20


def put_file(stores: Stores, dataset_name: str, name: str, source: LocalFile) -> StoredFile:
    """Upload a local file, or the rest of a stream, to a dataset. Storing the same bytes again changes nothing.

    Raises:
        AlreadyExists: A file of this name has other contents, or has expired and was not deleted yet.
        BadArgument: The dataset or the name is invalid, or the source cannot be read.
    """
    dataset = _require_files_dataset(stores, dataset_name)
    key = file_key(dataset, name)
    hint = "A stored file is never replaced. Choose another name, for example with a version number."
    with _map_local_errors("read", source), _open_seekable(source) as file:
        digest = hashlib.sha256()
        while chunk := file.read(CHUNK_BYTES):
            digest.update(chunk)
        try:
            stores.files.put_new(key, file, file.tell(), digest.hexdigest())
        except errors.AlreadyExists:
            if stores.files.stat(key).sha256 != digest.hexdigest():
                raise errors.AlreadyExists(
                    "store", name, f"{dataset.name} already has a file of this name with different contents", hint
                ) from None
    (stored_file,) = _describe_files(stores, dataset, [_find_record(stores, dataset, name)])
    if stored_file.tier is Tier.EXPIRED:
        raise errors.AlreadyExists(
            "store",
            name,
            "a file of this name has expired, and the cleanup (`tiering sweep`) will delete it. Until then, "
            "the name is taken",
            hint,
        )
    return stored_file


def list_files(stores: Stores, dataset_name: str, prefix: str = "") -> list[StoredFile]:
    """List the files of all tiers whose names start with `prefix`, by name."""
    dataset = _require_files_dataset(stores, dataset_name)
    return _describe_files(stores, dataset, _list_records(stores, dataset, prefix))


def get_file(
    stores: Stores, dataset_name: str, name: str, target: LocalFile, now: datetime, *, overwrite: bool = False
) -> StoredFile:
    """Download a file and verify its hash.

    A target path is written atomically. A target stream may contain partial data after an error.

    Raises:
        NotFound: no such file.
        InDeepArchive: its restore has been requested. The error has the expected time.
        BadArgument: the dataset or the name is invalid, or the target exists or cannot be written.
    """
    dataset = _require_files_dataset(stores, dataset_name)
    record = _find_record(stores, dataset, name)
    with _map_local_errors("write", target), _open_target(target, overwrite) as file:
        try:
            stores.files.fetch(record.key, file)
        except errors.InDeepArchive:
            require_restored(stores, record, now)
            stores.files.fetch(record.key, file)  # its restore has just finished
    return _describe_files(stores, dataset, [record])[0]


def _require_files_dataset(stores: Stores, name: str) -> Dataset:
    datasets = {dataset.name: dataset for dataset in stores.policies.datasets if not dataset.has_rows}
    if name not in datasets:
        hint = (
            f"Use one of {', '.join(datasets)}."
            if datasets
            else "To add a dataset of files, see docs/optional/files.md."
        )
        raise errors.BadArgument("find dataset", name, "the policy has no dataset of files with this name", hint)
    return datasets[name]


def _list_records(stores: Stores, dataset: Dataset, prefix: str) -> list[ObjectRecord]:
    by_unit = list_objects_by_unit(stores, dataset, prefix)
    return sorted((record for records in by_unit.values() for record in records), key=lambda record: record.key)


def _find_record(stores: Stores, dataset: Dataset, name: str) -> ObjectRecord:
    key = file_key(dataset, name)
    for record in _list_records(stores, dataset, name):
        if record.key == key:
            return record
    hint = f"To list the files, run `tiering files list {dataset.name}`."
    raise errors.NotFound("find", name, f"{dataset.name} has no such file", hint)


def _describe_files(stores: Stores, dataset: Dataset, records: list[ObjectRecord]) -> list[StoredFile]:
    units = stores.ledger.units(dataset.name, fingerprints=False)
    expired_begins = {record.unit.begin for record in units if record.tier is Tier.EXPIRED}
    files = []
    for record in records:
        tier = Tier.EXPIRED if record.begin in expired_begins else tier_of(nearest_class(record.storage_class))
        name = record.key.removeprefix(dataset.prefix)
        files.append(StoredFile(dataset.name, name, record.size, record.created_at, tier, record.storage_class))
    return files


@contextmanager
def _open_seekable(source: LocalFile) -> Iterator[IO[bytes]]:
    """Yield the source as a seekable file at position 0, copying it to disk if necessary, as for a pipe.

    The source is read twice: once for its hash and once for the upload.
    """
    with ExitStack() as stack:
        file = stack.enter_context(Path(source).open("rb")) if isinstance(source, str | os.PathLike) else source
        if file.seekable() and file.tell() == 0:
            yield file
            return
        copy = stack.enter_context(tempfile.TemporaryFile())
        shutil.copyfileobj(file, copy, CHUNK_BYTES)
        copy.seek(0)
        yield copy


@contextmanager
def _open_target(target: LocalFile, overwrite: bool) -> Iterator[IO[bytes]]:
    if not isinstance(target, str | os.PathLike):
        yield target
        return
    path = Path(target).resolve()
    if path.exists() and not (overwrite and path.is_file()):
        hint = "Choose a new file name. To replace a regular file, pass --overwrite (in Python, `overwrite=True`)."
        raise errors.BadArgument("write", str(target), "the destination already exists", hint)
    with replace_file(path, path.with_name(f".{secrets.token_hex(8)}.part"), mode=0o666) as file:
        yield file


@contextmanager
def _map_local_errors(operation: str, file: LocalFile) -> Iterator[None]:
    try:
        yield
    except BrokenPipeError:
        raise
    except OSError as exc:
        subject = str(file) if isinstance(file, str | os.PathLike) else "the stream"
        hint = "Check the path, its permissions and the free disk space."
        raise errors.BadArgument(operation, subject, exc.strerror or str(exc), hint) from exc
