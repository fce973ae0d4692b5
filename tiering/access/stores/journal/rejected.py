"""Maintain the file `rejected.jsonl`, which lists buffered rows that were acknowledged but never reached the database.

Each write journal has such a file, with one row per line. The file has its own lock, because any process may rewrite it
to erase a person's data.
"""

from __future__ import annotations

import glob
import json
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tiering import errors
from tiering.access.stores.journal.appending import lock_directory
from tiering.process.files import replace_file

FILE_NAME = "rejected.jsonl"

Entry = dict[str, Any]


def list_files(root: Path) -> list[Path]:
    """List the `rejected.jsonl` files of all journals under `root`."""
    return sorted(root / name for name in glob.glob(f"*/{FILE_NAME}", root_dir=root))  # noqa: PTH207 - skips the unreadable


def append_entries(directory: Path, entries: Sequence[Entry]) -> None:
    """Append entries durably. Raises StoreUnavailable."""
    with _lock_directory(directory), open(directory / FILE_NAME, "ab+", opener=_open_private) as file:
        is_torn = file.tell() and os.pread(file.fileno(), 1, file.tell() - 1) != b"\n"
        separator = b"\n" if is_torn else b""  # a line that a crash cut short must not swallow the next entry
        file.write(separator + b"".join(map(_encode_entry, entries)))
        file.flush()
        os.fsync(file.fileno())


def read_entries(path: Path) -> Iterator[Entry]:
    """Yield the entries of a `rejected.jsonl` file, skipping partly written lines.

    The row of such a line stayed in the journal, and was appended again later.
    """
    with suppress(FileNotFoundError), path.open("rb") as file:
        for line in file:
            with suppress(ValueError):
                yield json.loads(line)


def rewrite_entries(path: Path, change: Callable[[Entry], Entry]) -> None:
    """Apply `change` to every entry, and replace the file atomically. Raises StoreUnavailable."""
    with _lock_directory(path.parent):
        if not _needs_rewrite(path, change):
            return
        old_file = path.stat()
        with replace_file(path, path.with_suffix(".new")) as file:
            os.fchown(file.fileno(), old_file.st_uid, -1)  # `tiering erase` may run as root
            file.writelines(_encode_entry(change(entry)) for entry in read_entries(path))


def _needs_rewrite(path: Path, change: Callable[[Entry], Entry]) -> bool:
    with suppress(FileNotFoundError), path.open("rb") as file:
        for line in file:
            try:
                entry = json.loads(line)
            except ValueError:
                return True  # a torn line may contain an erased person's data, and the rewrite drops it
            if change(entry) != entry:
                return True
    return False


def _encode_entry(entry: Entry) -> bytes:
    return json.dumps(entry).encode() + b"\n"


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NOFOLLOW, 0o600)


@contextmanager
def _lock_directory(directory: Path) -> Iterator[None]:
    try:
        with lock_directory(directory) as descriptor:
            yield
            # A new or renamed file is durable only once its directory is synced.
            os.fsync(descriptor)
    except OSError as exc:
        hint = "Check the free space and the permissions of TIERING_JOURNAL_DIR."
        raise errors.StoreUnavailable("write", str(directory / FILE_NAME), exc.strerror or str(exc), hint) from exc
