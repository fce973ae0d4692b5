"""Store the lake in a local or mounted directory, behind the interface of an S3 bucket.

The directory behaves like a bucket without versions, Object Lock or storage classes. A request for one of those is
refused, never ignored. Its `bucket` is its absolute path, and the URL of an object is `file://` and the file's path,
without percent-encoding, which is how DuckDB and PyIceberg read such a URL.

Unlike a bucket, a directory is never known to be missing: its disk may not be mounted. So `ensure_bucket` does not
create it, and only `initialize` does.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
import uuid
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from datetime import datetime
from enum import StrEnum
from pathlib import Path
from typing import IO, Self, override

from tiering import errors
from tiering.model.buckets import S3Endpoint, location_url
from tiering.process.files import replace_file
from tiering.stores.hints import DAMAGED_DATA_HINT, MOVED_LAKE_HINT
from tiering.stores.objects.client import is_listed
from tiering.stores.objects.directory import INCOMING, NOT_KEYS, ObjectDirectory, fsync_folder
from tiering.stores.objects.plain import PlainBucket
from tiering.stores.ports import ObjectStat

_HASH_IN_KEY = re.compile(r"lake/.+-([0-9a-f]{16})\.parquet")
_CLAIMS = "_owner"
_MOVE_FILE = ".tiering-move"
_CHUNK_BYTES = 1 << 20


class MovePhase(StrEnum):
    """How far `tiering lake move` has come. A sealed directory refuses writes, and a copied one refuses reads too."""

    COPYING = "copying"
    SEALED = "sealed"
    COPIED = "copied"


@dataclass(frozen=True, slots=True)
class LakeMove:
    """A move of the lake to the URL `target`, on the S3 server `endpoint`. The target has `token` too."""

    target: str
    endpoint: str
    phase: MovePhase
    token: str = ""


@dataclass(frozen=True)
class LakeDirectory(ObjectDirectory, PlainBucket):
    """Implements the `Bucket` interface for the directory in TIERING_LAKE. `Bucket` documents the methods.

    Attributes:
        recorded_path: For a copy that a drill has restored, the original's location, which the objects' URLs keep.
    """

    recorded_path: str = field(default="", kw_only=True)

    marker = ".tiering-lake"
    purpose = "lake"
    setting = "TIERING_LAKE"
    lacks = "a directory has no"

    is_shared = False
    endpoint_url = "file://"
    endpoint = S3Endpoint(endpoint_url)

    @override
    def initialize(self) -> None:
        """Create the directory, or accept an empty one or the copy of a lake. Its parent must exist.

        Raises:
            SettingsError: The directory has other files, which backups of the lake would include.
        """
        with self._map_errors("initialize", "", is_marked=False):
            names = set(os.listdir(self.root)) if self.root.is_dir() else set()
        if names - NOT_KEYS and names.isdisjoint((self.marker, _CLAIMS)):
            hint = "Set TIERING_LAKE to a new or empty directory."
            raise errors.SettingsError("use", str(self.root), "the directory has files that are not Tiering's", hint)
        super().initialize()
        # The directory is often inside a project, and the rows must not be committed with it.
        ignore_file = self.root / ".gitignore"
        with self._map_errors("initialize", ""), suppress(FileExistsError), self._create_file(ignore_file) as file:
            file.write(b"*\n")

    @override
    def _missing_hint(self) -> str:
        return (
            "Mount the lake's disk. If the directory has moved, write its new path in TIERING_LAKE and run `tiering "
            f"reconcile`. Only if the lake is new or lost, run `tiering lake init {shlex.quote(str(self.root))}`."
        )

    # A move to another location

    @property
    def move_file(self) -> Path:
        """The file that records a move to another location."""
        return self.root / _MOVE_FILE

    def read_move(self) -> LakeMove | None:
        """Return the move to another location that has been started from this directory, if any."""
        with self._map_errors("read", _MOVE_FILE, is_marked=False):
            try:
                record = json.loads(self.move_file.read_bytes())
                return LakeMove(
                    record["target"], record["endpoint"], MovePhase(record["phase"]), record.get("token", "")
                )
            except FileNotFoundError, NotADirectoryError:
                return None
            except (ValueError, KeyError, TypeError) as exc:
                cause = "this record of a move of the lake is malformed"
                hint = "If the lake has moved, correct TIERING_LAKE. Otherwise remove the file."
                raise errors.CorruptCopy("read", str(self.move_file), cause, hint) from exc

    def is_in_use(self) -> bool:
        """Return whether the directory is a lake that has not been moved to another location."""
        if not os.path.exists(self.root / self.marker):
            return False
        move = self.read_move()
        return move is None or move.phase is not MovePhase.COPIED

    def record_move(self, move: LakeMove) -> None:
        """Durably record how far a move to another location has come."""
        with self._map_errors("write", _MOVE_FILE):
            with replace_file(self.move_file) as file:
                file.write(json.dumps(asdict(move)).encode())
                self._inherit_permissions(Path(file.name), 0o660)
            fsync_folder(self.root)

    @override
    def _is_reserved(self, name: str) -> bool:
        return name.startswith(_MOVE_FILE) or super()._is_reserved(name)

    @override
    def _require_marker(self, operation: str) -> None:
        # A write is checked before and after it happens. So if it succeeds, the move's last pass has seen it.
        super()._require_marker(operation)
        move = self.read_move()
        if move is None:
            return
        hint = (
            f"If the move was interrupted, run `tiering lake move {shlex.quote(move.target)}`. After the move, "
            "TIERING_LAKE must be that address for every process."
        )
        if move.phase is MovePhase.COPIED:
            raise errors.NotReconciled(operation, str(self.root), f"the lake has moved to {move.target}", hint)
        if move.phase is MovePhase.SEALED and operation in ("put", "delete"):
            raise errors.StoreUnavailable(operation, str(self.root), f"the lake is being moved to {move.target}", hint)

    # Address

    @property
    def bucket(self) -> str:
        """The directory's absolute path."""
        return self.recorded_path or str(self.root)

    @override
    def location(self, key: str) -> str:
        """Return an object's URL, `file:///path/key`."""
        return f"{location_url(self.bucket)}/{key}"

    def key(self, location: str) -> str:
        """Return the key in an object's URL; NotFound if the URL is outside the directory."""
        if not location.startswith(self.location("")):
            cause = f"the object is not in the configured lake {self.root}"
            raise errors.NotFound("locate", location, cause, MOVED_LAKE_HINT)
        return location.removeprefix(self.location(""))

    def with_name(self, bucket: str) -> Self:
        """Return the lake in another directory."""
        return type(self)(Path(bucket), guard=self.guard)

    def with_timeout(self, seconds: int) -> Self:  # noqa: ARG002
        """Return this directory. The options of its mount decide how long a request waits."""
        return self

    # Configuration and capabilities

    def ensure_bucket(self, *, versioned: bool = False, lockable: bool = False) -> None:  # noqa: ARG002
        """Raise StoreUnavailable unless the directory is there."""
        self.require_bucket()

    def describe_bucket(self) -> tuple[bool, bool, str]:
        """Return that the lake exists, without versions or retention. Raise StoreUnavailable if it is not there."""
        self.require_bucket()
        return True, False, ""

    # Objects

    @override
    def put_new(
        self,
        key: str,
        file: IO[bytes],
        size: int,
        sha256: str,
        *,
        locked_until: datetime | None = None,
        storage_class: str | None = None,
    ) -> None:
        if storage_class not in (None, "STANDARD"):
            self._refuse("put", key, "storage classes")
        super().put_new(key, file, size, sha256, locked_until=locked_until)

    @override
    def fetch(self, key: str, file: IO[bytes], version_id: str = "") -> None:
        """Copy an object to `file`. A Parquet file is verified against the hash in its name."""
        digest = hashlib.sha256()
        with self.open(key) as source:
            while chunk := self._read(key, source):
                digest.update(chunk)
                file.write(chunk)
        if (named := _HASH_IN_KEY.fullmatch(key)) and not digest.hexdigest().startswith(named[1]):
            cause = f"the file's sha256 is {digest.hexdigest()}, but it began with {named[1]} when the file was written"
            raise errors.CorruptCopy("fetch", self.location(key), cause, DAMAGED_DATA_HINT)

    def _read(self, key: str, source: IO[bytes]) -> bytes:
        with self._map_errors("read", key, is_marked=False):
            return source.read(_CHUNK_BYTES)

    def read_range(self, key: str, begin: int, end: int) -> bytes:
        """Read the bytes from offset `begin` up to, but not including, `end`."""
        with self.open(key) as file, self._map_errors("read", key):
            file.seek(begin)
            return file.read(end - begin)

    @override
    def _walk(self, folder: str, prefix: str, after: str) -> Iterator[ObjectStat]:
        return (stat for stat in super()._walk(folder, prefix, after) if is_listed(stat.key, prefix))

    @override
    def _unlink(self, path: Path) -> None:
        path.unlink()
        # A power loss must not bring back a file whose rows were certified as erased.
        with suppress(FileNotFoundError):  # another process has removed the empty folder
            fsync_folder(path.parent)
        self._require_marker("delete")

    def put_intact(
        self, key: str, file: IO[bytes], size: int, sha256: str, attributes: Mapping[str, str] | None  # noqa: ARG002
    ) -> None:  # fmt: skip
        """Write an object's known-good bytes, atomically replacing a damaged file if there is one."""
        try:
            self.put_new(key, file, size, sha256)
        except errors.AlreadyExists:
            incoming = self.root / INCOMING / uuid.uuid4().hex
            with self._map_errors("put", key):
                try:
                    # `put_new` has checked the content before it found the existing file.
                    self._write(incoming, file)
                    incoming.replace(self._path(key))
                finally:
                    incoming.unlink(missing_ok=True)
                fsync_folder(self._path(key).parent)
                self._require_marker("put")
