"""Run pgBackRest's commands `info`, `backup`, `restore`, `repo-ls` and `repo-get`. Only `backup` changes a repository.

The program is found on PATH, and reads the user's configuration and `PGBACKREST_*` variables itself.
"""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import subprocess
from collections import deque
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any

import pyarrow as pa

from tiering import errors
from tiering.model.backup import BackupKind
from tiering.stores.activity import record_store_call

GUIDE_HINT = "See docs/optional/pgbackrest.md."

_USABLE_STATUSES = (0, 2)  # "ok" and "no valid backups"
_OTHER_STATUS = 99
_DAMAGE_CODES = (26, 29, 55, 95)  # checksum, format, missing file, decryption
# Protocol, read, host, lock, database, signal, write, archive timeout, service. A network timeout and a truncated
# response are read or write errors.
_OUTAGE_CODES = (39, 42, 49, 50, 56, 63, 64, 82, 101)
_CODECS = {"": None, ".gz": "gzip", ".bz2": "bz2", ".lz4": "lz4", ".zst": "zstd"}
_LOG_LINES_MAX = 40
_READ_SECONDS_MAX = 600
"""The timeout for reading one listing or one WAL file from pgBackRest."""

# The owner's configuration may send a restore to the primary's paths, or leave databases out of it.
_CONFINED_RESTORE = (
    "--reset-pg1-host",
    "--reset-tablespace-map",
    "--reset-link-map",
    "--no-link-all",
    "--reset-db-include",
    "--reset-db-exclude",
    "--reset-recovery-option",
    "--archive-mode=preserve",
    "--no-delta",
    "--log-level-file=off",
)


@dataclass(frozen=True, slots=True)
class PgBackRest:
    """Runs pgBackRest commands for one stanza in one repository."""

    stanza: str
    repo: int

    def __str__(self) -> str:
        return f"stanza {self.stanza} in repo{self.repo}"

    def read_info(self) -> dict[str, Any]:
        """Return the output of `pgbackrest info` for this stanza.

        The status in the output is checked, because the command succeeds even if it cannot read the repository.

        Raises:
            SettingsError, StoreUnavailable: the stanza does not exist, or cannot be read.
        """
        [stanza] = self._read_json("info")
        status = (stanza.get("repo") or [stanza])[0]["status"]
        if status["code"] not in _USABLE_STATUSES:
            error_type = errors.StoreUnavailable if status["code"] == _OTHER_STATUS else errors.SettingsError
            hint = f"Check that `pgbackrest info` shows the stanza when this user runs it on this machine. {GUIDE_HINT}"
            raise error_type("read pgBackRest's", str(self), _summarize(status["message"]), hint)
        return dict(stanza)

    def back_up(self, kind: BackupKind) -> None:
        """Take a full or a differential backup."""
        # pgBackRest's retention usually counts backups, so each additional one would expire one of the owner's early.
        self._run_long("backup", "--type=full" if kind is BackupKind.FULL else "--type=diff", "--no-expire-auto")

    def restore(self, label: str, data_dir: Path, work_dir: Path) -> None:
        """Restore a backup's files to `data_dir`, and its tablespaces to `work_dir`. Nothing else is written."""
        self._run_long(
            "restore",
            f"--set={label}",
            "--type=immediate",  # with any other type, a backup that is not on the highest timeline is refused
            f"--pg1-path={data_dir}",
            f"--tablespace-map-all={work_dir}/tablespaces",
            f"--spool-path={work_dir}/spool",  # a restore empties it, and the primary may be using the usual one
            f"--lock-path={work_dir}/lock",
            *_CONFINED_RESTORE,
        )

    def list_paths(self, path: str, *, is_recursive: bool = False) -> dict[str, dict[str, Any]]:
        """Describe what is in a directory of the repository, by its path in the repository."""
        listing = self._read_json("repo-ls", *(["--recurse"] if is_recursive else []), path)
        return {f"{path}/{name}": stat for name, stat in listing.items() if name != "."}

    def read_file(self, path: str) -> bytes:
        """Read and decrypt a file of the repository."""
        return self._read("repo-get", path)

    def read_segment(self, path: str, segment_bytes: int) -> bytes:
        """Read and decompress a WAL segment; raise CorruptCopy if it does not match the checksum in its name.

        `archive-get` is not used, because it needs a data directory, and the WAL must be read before the backup to
        restore can be chosen.
        """
        file = PurePosixPath(path)
        hint = "Take a backup now, and run `pgbackrest verify`."
        stored = pa.py_buffer(self.read_file(path))
        try:
            segment: bytes = pa.input_stream(stored, compression=_CODECS[file.suffix]).read(segment_bytes + 1)
        except OSError as exc:
            raise errors.CorruptCopy("read", path, str(exc), hint) from exc
        if not file.stem.endswith(hashlib.sha1(segment, usedforsecurity=False).hexdigest()):
            raise errors.CorruptCopy("read", path, "the WAL segment does not match its checksum", hint)
        return segment

    def _read_json(self, command: str, *arguments: str) -> Any:
        output = self._read(command, "--output=json", *arguments)
        try:  # with a wrong passphrase, the status message quotes random bytes
            return json.loads(output.decode(errors="replace"), strict=False)
        except ValueError as exc:
            cause = f"pgBackRest's output is not JSON: {exc}"
            raise errors.SettingsError(f"run pgbackrest {command} on", str(self), cause, GUIDE_HINT) from exc

    def _read(self, command: str, *arguments: str) -> bytes:
        quiet = ("--log-level-console=off", "--log-level-stderr=error", "--log-level-file=off")
        words = self._build_command(command, *quiet, *arguments)
        try:
            result = subprocess.run(
                words, stdin=subprocess.DEVNULL, capture_output=True, check=False, timeout=_READ_SECONDS_MAX
            )
        except subprocess.TimeoutExpired:
            cause = f"pgBackRest did not answer within {_READ_SECONDS_MAX} s"
            hint = "To check that the repository is reachable, run `pgbackrest info`."
            raise errors.TimedOut(f"run pgbackrest {command} on", str(self), cause, hint) from None
        if result.returncode:
            output = result.stderr or (result.stdout if command == "info" else b"")
            raise self._build_error(command, result.returncode, output)
        record_store_call()
        return result.stdout

    def _run_long(self, command: str, *arguments: str) -> None:
        """Run a command that may take hours.

        Each logged file counts as progress for the watchdog, which cannot otherwise see work on other hosts.
        """
        words = self._build_command(command, "--log-level-console=detail", *arguments)
        last_lines = deque[bytes](maxlen=_LOG_LINES_MAX)
        with subprocess.Popen(
            words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        ) as child:
            assert child.stdout is not None
            try:
                for line in child.stdout:
                    last_lines.append(line)
                    record_store_call()
                child.wait()
            finally:
                child.terminate()
        if child.returncode:
            raise self._build_error(command, child.returncode, b"".join(last_lines))

    def _build_command(self, command: str, *arguments: str) -> list[str]:
        program = shutil.which("pgbackrest")
        if program is None:
            hint = f"Install pgBackRest on this machine, with the configuration of {self}. {GUIDE_HINT}"
            raise errors.SettingsError("find", "pgbackrest", "the program is not on PATH", hint)
        return [program, f"--stanza={self.stanza}", f"--repo={self.repo}", command, *arguments]

    def _build_error(self, command: str, code: int, output: bytes) -> errors.TieringError:
        """Build the error for a failed pgBackRest command, choosing its type from the exit code and the message.

        Only exit codes that indicate damaged data give CorruptCopy, because that error marks the backup FAILED.
        """
        _, is_logged, message = output.decode(errors="replace").partition("ERROR: ")
        cause = _summarize(message) if is_logged else f"pgBackRest exited with {code}"
        error_type: type[errors.TieringError] = errors.SettingsError
        if "No space left" in cause or "quota exceeded" in cause:
            error_type = errors.StoreFull
        elif code in _OUTAGE_CODES or code < 0:
            error_type = errors.StoreUnavailable
        elif code in _DAMAGE_CODES and command in ("restore", "repo-get"):
            # An unmounted repository also has missing files. In that case this raises, and the backup is not blamed.
            self.read_info()
            error_type = errors.CorruptCopy
        return error_type(f"run pgbackrest {command} on", str(self), cause, GUIDE_HINT)


def _summarize(message: str) -> str:
    """Shorten a pgBackRest message to one line, removing quoted configuration lines, which may contain secrets."""
    message = re.sub(r"(?<=at line )(\d+).*|.* command end: .*", r"\1", message)
    return " ".join(message.split())[:600]
