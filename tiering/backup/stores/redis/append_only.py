"""Open a consistent set of the append-only files (AOF) of a Redis server on this machine.

The server is not modified. The AOF manifest, which lists the files, is read before and after the files are opened, and
must not have changed. An open file stays readable when a rewrite deletes it, and each file is read only up to its
length at that time.

These files have no checksums of their own, so only the backup repository's integrity checks protect their contents.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from io import BufferedReader
from pathlib import Path
from typing import Any

from pydantic import SecretStr

from tiering import errors
from tiering.stores.redis.errors import connect_node, map_redis_errors

QUIET_SECONDS_MAX = 60.0
POLL_SECONDS = 0.02
_LINE = re.compile(r"file ([^\s\"]+) seq \d+ type ([bih])\b.*")
_REMOTE_HINT = "Run this on the server's machine as a user who can read its data directory, or take a `full` backup."


@dataclass(frozen=True, slots=True)
class AofFile:
    """An open append-only file, of which the first `length` bytes belong to the backup."""

    name: str
    length: int
    file: BufferedReader


@dataclass(frozen=True, slots=True)
class AofSet:
    """The append-only files of one Redis server, as of an instant between two commands.

    Attributes:
        files: The open files, in the order of the AOF manifest.
        keys: The server's key count at that instant, including expired keys that it has not removed yet.
        expiring: The number of keys that have a TTL.
        offset: The server's replication offset.
    """

    manifest_name: str
    manifest: bytes
    files: tuple[AofFile, ...]
    keys: int
    expiring: int
    offset: int


@contextmanager
def open_aof_files(url: SecretStr, subject: str, timeout: float = QUIET_SECONDS_MAX) -> Iterator[AofSet]:
    """Open a consistent set of a server's append-only files, waiting for a rewrite to end.

    The user must be allowed to read the server's configuration.

    Raises:
        PermanentError: AOF is disabled, or the files are not on this machine.
        CommitConflict: a rewrite saved no key for `timeout` seconds.
        StoreUnavailable: the server is unreachable, or failed to write the files.
    """
    with map_redis_errors("copy", subject), closing(connect_node(url)) as client:
        manifest = _manifest_path(client, subject)
        uncounted = _UncountedBytes()
        deadline = time.monotonic() + timeout
        saved_keys_max = 0
        while True:
            with ExitStack() as files:
                aof_set = _try_open_files(client, manifest, files, uncounted, subject)
                if aof_set is not None:
                    held_open = files.pop_all()
                    break
            # Only a new maximum counts, so that rewrites that keep failing do not prolong the wait.
            saved_keys = int(client.info("persistence").get("current_save_keys_processed", 0))
            if saved_keys > saved_keys_max:
                saved_keys_max = saved_keys
                deadline = time.monotonic() + timeout
            if time.monotonic() > deadline:
                cause = (
                    f"the append-only files of Redis were being rewritten for {timeout:.0f} s without progress, "
                    "and they cannot be copied during a rewrite"
                )
                raise errors.CommitConflict(
                    "copy",
                    subject,
                    cause,
                    "Repeat the backup when `INFO persistence` in Redis shows aof_rewrite_in_progress:0.",
                )
            time.sleep(POLL_SECONDS)
    with held_open:
        yield aof_set


def require_aof_files(url: SecretStr, subject: str) -> None:
    """Raise PermanentError unless the server's append-only files can be read on this machine."""
    with map_redis_errors("inspect", subject), closing(connect_node(url)) as client:
        _manifest_path(client, subject)


class FilePrefix:
    """Reads the first `length` bytes of an append-only file."""

    def __init__(self, file: AofFile, subject: str) -> None:
        self._file = file
        self._left = file.length
        self._subject = subject

    def readinto(self, buffer: memoryview) -> int:
        """Read into a buffer; raise StoreUnavailable if the file has been truncated."""
        count = self._file.file.readinto(buffer[: self._left])
        if self._left and not count:
            raise errors.StoreUnavailable(
                "copy", self._subject, f"{self._file.name} was truncated during the copy", "Repeat the backup."
            )
        self._left -= count
        return count


def _manifest_path(client: Any, subject: str) -> Path:
    if int(client.info("persistence")["aof_enabled"]) == 0:
        hint = "Set `appendonly yes` in the Redis configuration, or take only `full` backups."
        raise errors.PermanentError("copy", subject, "the Redis server has no append-only file", hint)
    settings = {name: str(client.config_get(name)[name]) for name in ("dir", "appenddirname", "appendfilename")}
    path: Path = Path(settings["dir"]) / settings["appenddirname"] / f"{settings['appendfilename']}.manifest"
    try:
        path.read_bytes()
    except OSError as exc:
        cause = f"the append-only files of Redis are not readable on this machine ({exc.strerror})"
        # A scheduled backup of a server on another machine is skipped, instead of failing every day.
        kind = errors.Unsupported if isinstance(exc, FileNotFoundError) else errors.PermanentError
        raise kind("copy", subject, cause, _REMOTE_HINT) from exc
    return path


class _UncountedBytes:
    """Works out how many bytes of the append-only files Redis omits from `aof_current_size`.

    The answer is either zero, or the size of the first file if the server created that file at startup.
    """

    def __init__(self) -> None:
        self._manifest = ""
        self._low = 0
        self._high = 0

    def narrow(self, manifest: str, low: int, high: int, first: int) -> int | None:
        """Work out how many bytes of its append-only files Redis leaves out of `aof_current_size`.

        The answer is either 0 or `first`, the size of the first file. Each call adds a measurement, which shows that
        the answer is between `low` and `high`. Return None while both answers are still possible.

        Raises:
            LookupError: Neither answer fits the measurements.
        """
        if manifest == self._manifest:
            low = max(low, self._low)
            high = min(high, self._high)
        self._manifest = manifest
        self._low = low
        self._high = high
        candidates = {count for count in (0, first) if low <= count <= high}
        if not candidates:
            raise LookupError
        return candidates.pop() if len(candidates) == 1 else None


def _try_open_files(
    client: Any, manifest: Path, files: ExitStack, uncounted: _UncountedBytes, subject: str
) -> AofSet | None:
    """Make one attempt to open the append-only files; return None if they changed or a write or rewrite is pending."""
    try:
        text = manifest.read_text()
        lines = _parse_manifest(text, subject)
        handles = [files.enter_context((manifest.parent / line[1]).open("rb")) for line in lines]
    except FileNotFoundError:
        return None

    # The server keeps appending. Its own count is read before and after the file sizes, which bounds the difference
    # between the two.
    before = int(client.info("persistence")["aof_current_size"])
    sizes = [file.seek(0, 2) for file in handles]
    info = client.info("persistence", "replication", "keyspace")
    if manifest.read_text() != text or int(info["aof_rewrite_in_progress"]) or int(info["aof_buffer_length"]):
        return None
    if "err" in (info["aof_last_write_status"], info["aof_last_bgrewrite_status"]):
        raise errors.StoreUnavailable(
            "copy",
            subject,
            "Redis could not write its append-only files",
            "To find the reason, read the Redis server's log.",
        )
    aof_size = int(info["aof_current_size"])
    try:
        extra_bytes = uncounted.narrow(text, sum(sizes) - aof_size, sum(sizes) - before, sizes[0])
    except LookupError:
        cause = (
            f"the local append-only files have {sum(sizes)} bytes but Redis reports {aof_size}, so they are another "
            "server's files"
        )
        raise errors.PermanentError("copy", subject, cause, _REMOTE_HINT) from None
    if extra_bytes is None:
        return None

    # The last file is cut at the length that INFO reported, so that it matches the key counts of the same reply.
    lengths = [*sizes[:-1], aof_size + extra_bytes - sum(sizes[:-1])]
    for file in handles:
        file.seek(0)
    # A cluster uses only database 0, but a standalone server may use any.
    spaces = [info[name] for name in info if re.fullmatch(r"db\d+", name)]
    entries = zip(lines, lengths, handles, strict=True)
    return AofSet(
        manifest.name,
        "".join(line[0] + "\n" for line in lines).encode(),
        tuple(AofFile(line[1], length, file) for line, length, file in entries),
        sum(int(space["keys"]) for space in spaces),
        sum(int(space["expires"]) for space in spaces),
        int(info["master_repl_offset"]),
    )


def _parse_manifest(text: str, subject: str) -> list[re.Match[str]]:
    matches = [_LINE.fullmatch(line) for line in text.splitlines()]
    lines = [match for match in matches if match]
    if not lines or len(lines) != len(matches):
        raise errors.PermanentError(
            "copy",
            subject,
            f"the Redis AOF manifest cannot be parsed: {text[:80]!r}",
            "Take a `full` backup instead, which does not use the append-only files.",
        )
    return [match for match in lines if match[2] != "h"]  # history files are about to be deleted
