"""Run PostgreSQL's own programs: pg_combinebackup, pg_waldump, pg_checksums, pg_controldata.

Does not: know a backup, the vault, or any server.
"""

from __future__ import annotations

import functools
import os
import re
import shutil
import subprocess
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from types import MappingProxyType
from typing import IO

from psycopg2.extensions import make_dsn, parse_dsn
from pydantic import SecretStr

from tiering.errors import CorruptCopy, PermanentError, SettingsError, TieringError
from tiering.model.backup import lsn_number, lsn_text

_RECORD = re.compile(
    r"rmgr: (?P<rmgr>\S+)\s+len \(rec/tot\):\s*\d+/\s*(?P<size>\d+), tx:\s*(?P<xid>\d+), "
    r"lsn: (?P<lsn>[0-9A-F]+/[0-9A-F]+), prev (?P<prev>[0-9A-F]+/[0-9A-F]+), desc: (?P<text>.*)"
)
_ENDED = re.compile(
    r"(?P<verb>COMMIT|ABORT)(?P<two>_PREPARED)? ?(?:(?P<xid>\d+): )?(?P<at>\d{4}-\d\d-\d\d [0-9:.]+) UTC"
)
_STDERR_BYTES = 4000
LINKS_MIN = 18
"""The first pg_combinebackup that joins backups by hard links; 17 copies their files."""

PACKAGES = ("/usr/lib/postgresql/{}/bin", "/usr/pgsql-{}/bin", "/opt/homebrew/opt/postgresql@{}/bin")
"""Where Debian, Red Hat and Homebrew keep the programs of each major version, off PATH."""


def find_programs(major: int, first: Path | None = None) -> Path | None:
    """Find the directory of PostgreSQL's programs of a major version; None: there are none on this machine."""
    places = (first, None, *(Path(place.format(major)) for place in PACKAGES))
    for directory in places:
        if major_of(directory) == major:
            return directory or Path(str(shutil.which("postgres") or shutil.which("pg_waldump"))).resolve().parent
    return None


@functools.cache
def major_of(directory: Path | None) -> int:
    """Tell the major version of the programs in a directory, or on PATH; 0 without any."""
    program = shutil.which("pg_waldump", path=str(directory) if directory else None)
    if program is None:
        return 0
    told = subprocess.run([program, "--version"], capture_output=True, text=True, env=_bare(), check=False).stdout
    found = re.search(r"\d+", told)
    return int(found[0]) if found else 0


@dataclass(frozen=True, slots=True)
class WalRecord:
    """One record of the log.

    Attributes:
        lsn: where it begins.
        previous: where the record before it begins.
        size_bytes: of the whole record, page headers not counted.
        rmgr: the part of PostgreSQL that wrote it, e.g. "Transaction".
        xid: of its transaction; of a prepared one, when it was committed.
        text: what pg_waldump says of it.
        ended_at: when the transaction was committed or rolled back, by the server's clock; None: another record.
    """

    lsn: int
    previous: int
    size_bytes: int
    rmgr: str
    xid: int
    text: str
    ended_at: datetime | None

    @property
    def is_commit(self) -> bool:
        """Say whether rows become visible with it."""
        return self.ended_at is not None and self.text.startswith("COMMIT")


@dataclass(frozen=True)
class PgTools:
    """PostgreSQL's programs.

    Attributes:
        bin: their directory; None: those on PATH.
    """

    bin: Path | None = None

    def program(self, name: str) -> str:
        """Find a program; SettingsError where it is not there."""
        path: str | None = shutil.which(name, path=str(self.bin) if self.bin else None)
        if path is None:
            hint = "Install PostgreSQL's client programs (17 or newer) on PATH, or the extra `embedded`."
            raise SettingsError("find", name, f"not in {self.bin or 'PATH'}", hint)
        return path

    def run(
        self, name: str, *arguments: str | Path, subject: str = "", secrets: Mapping[str, str] = MappingProxyType({})
    ) -> str:
        """Run a program to its end; return what it said on stdout. `secrets` go into its environment.

        Raises:
            TieringError: it failed; its last words are the cause.
        """
        done = subprocess.run(
            [self.program(name), *map(str, arguments)],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env={**_bare(), **secrets},
            check=False,
        )
        if done.returncode != 0:
            raise _failed(name, subject, done.stderr or done.stdout, done.returncode)
        return done.stdout

    def clone(self, url: SecretStr, into: Path) -> None:
        """Copy a server's data directory with the log that it needs; who starts it takes writes, and follows nobody.

        The URL's user may replicate.

        Raises:
            PermanentError: the server refused, or broke off.
        """
        words = parse_dsn(url.get_secret_value())
        password = {"PGPASSWORD": words.pop("password", "")}
        where = make_dsn(**{key: word for key, word in words.items() if key != "dbname"})
        self.run("pg_basebackup", "-d", where, "-w", "-X", "stream", "-c", "fast", "-D", into, secrets=password)
        (into / "standby.signal").unlink(missing_ok=True)

    def combine(self, links: Sequence[Path], target: Path) -> None:
        """Make a full data directory of a full backup and its increments, by hard links where a file is unchanged.

        The links must be scratch copies: what is done to the target's files is done to theirs.

        Raises:
            PermanentError: they do not belong together.
        """
        options = ["--manifest-checksums=SHA256", "--no-sync", "-o", str(target)]
        options += ["--link"] if major_of(self.bin) >= LINKS_MIN else []
        self.run("pg_combinebackup", *links, *options, subject=str(target))

    def of_version(self, server_version: int, subject: str) -> PgTools:
        """Return the programs of a server's major version, also from where packages put them: others take its log for
        damaged.

        Raises:
            SettingsError: there are none.
        """
        wanted = server_version // 10_000
        if (found := find_programs(wanted, self.bin)) is not None:
            return PgTools(found)
        cause = f"it is of PostgreSQL {wanted}, and the programs in {self.bin or 'PATH'} are of {major_of(self.bin)}"
        hint = f"Install PostgreSQL {wanted} on this machine, or put the directory of its programs first on PATH."
        raise SettingsError("read the log of", subject, cause, hint)

    def has_library(self, name: str) -> bool:
        """Say whether a server of these programs finds a library by that name; False where they cannot tell."""
        with suppress(TieringError):
            directory = Path(self.run("pg_config", "--pkglibdir", subject=name).strip())
            return any((directory / f"{name}{suffix}").is_file() for suffix in ("", ".so", ".dylib"))
        return False

    def records(self, directory: Path, timeline: int, begins: int, ends: int, *rmgrs: str) -> Iterator[WalRecord]:
        """Yield the records that begin in `[begins, ends)`, from segment files; ends quietly where the log does.

        Args:
            directory: of the segment files.
            timeline: by which the files are named.
            begins: need not be the begin of a record; the first whole one after it is the first yielded.
            ends: where to stop.
            rmgrs: only theirs, e.g. "Transaction".

        Raises:
            CorruptCopy: not even a first record could be read.
        """
        where = ["-p", str(directory), "-t", str(timeline), "-s", lsn_text(begins), "-e", lsn_text(ends)]
        arguments = [self.program("pg_waldump"), *where, *(f"--rmgr={rmgr}" for rmgr in rmgrs)]
        with _Running(arguments, _bare()) as running:
            for line in running.stdout:
                if match := _RECORD.match(line.decode(errors="replace")):
                    yield _record(match)
            problem = running.wait()
            # At the end of the log it complains of the next record: that is how it finds the end.
            if problem and "could not find a valid record" in problem:
                hint = "The log itself is damaged there; choose an earlier moment."
                raise CorruptCopy("read", f"log at {lsn_text(begins)}", problem, hint)

    def check_pages(self, directory: Path) -> str:
        """Check every page's checksum in a data directory whose server was stopped in good order.

        Raises:
            CorruptCopy: a page is not what was written.
        """
        try:
            return self.run("pg_checksums", "--check", "-D", directory, subject=str(directory))
        except TieringError as exc:
            if "checksum verification failed" in exc.cause or "Bad checksums" in exc.cause:
                raise CorruptCopy("check", str(directory), exc.cause, "Take a new full backup and look at it.") from exc
            raise


def forget_visibility(directory: Path) -> None:
    """Remove the visibility maps. Without one no page counts as seen by everybody, and VACUUM makes it anew.

    Why: PostgreSQL 17 and 18 do not tell increments which bits were cleared. Index-only scans would return deleted
    rows, and a good backup would fail its proof.
    Source: pgsql-hackers, "Why clearing the VM doesn't require registering vm buffer in wal record".
    """
    for file in directory.rglob("*_vm*"):
        if re.fullmatch(r"\d+_vm(\.\d+)?", file.name):
            file.unlink()


def configure_libraries(directory: Path, preloaded: str, tools: PgTools) -> None:
    """Have a data directory load those of its old server's libraries that are here, unless its own files name any.

    Why: they may have been named outside it, and without its library TimescaleDB answers nothing.
    """
    names = [name.strip(' "').removeprefix("$libdir/") for name in preloaded.split(",")]
    if found := [name for name in names if re.fullmatch(r"[\w.-]+", name) and tools.has_library(name)]:
        file, line = directory / "postgresql.conf", f"shared_preload_libraries = '{','.join(found)}'"
        file.write_bytes(f"{line}  # written by `tiering restore`; what follows wins\n".encode() + file.read_bytes())


def configure_recovery(directory: Path, configuration: str) -> None:
    """Make a data directory recover when it is started: by the file whose settings win over every other's.

    A configuration that the old server kept elsewhere is not in its backup; empty files stand in for it.
    """
    with (directory / "postgresql.auto.conf").open("a") as file:
        file.write(configuration)
    for name in ("postgresql.conf", "pg_hba.conf", "pg_ident.conf", "recovery.signal"):
        (directory / name).touch(mode=0o600)
    (directory / "standby.signal").unlink(missing_ok=True)


class _Running:
    """A program whose stdout is read as it comes; killed when the body is left early."""

    def __init__(self, arguments: Sequence[str], environment: Mapping[str, str]) -> None:
        self._child = subprocess.Popen(
            arguments, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=dict(environment),
            pipesize=1 << 20,
        )  # fmt: skip
        assert self._child.stdout is not None
        self.stdout: IO[bytes] = self._child.stdout
        self._stderr = bytearray()
        self._listener = threading.Thread(target=self._listen, daemon=True)

    def __enter__(self) -> _Running:
        self._listener.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._child.poll() is None:
            self._child.kill()
        self._child.wait()
        self._listener.join()
        self.stdout.close()
        if self._child.stderr is not None:
            self._child.stderr.close()

    def wait(self) -> str:
        """Wait for the end; return what it said on stderr if it failed."""
        self.stdout.close()
        code = self._child.wait()
        self._listener.join()
        return (self._stderr.decode(errors="replace").strip() or f"exit code {code}") if code else ""

    def _listen(self) -> None:
        assert self._child.stderr is not None
        for line in self._child.stderr:
            self._stderr += line
            del self._stderr[:-_STDERR_BYTES]


def _record(match: re.Match[str]) -> WalRecord:
    text, xid, ended_at = match["text"].rstrip("\n"), int(match["xid"]), None
    if match["rmgr"] == "Transaction" and (ended := _ENDED.match(text)):
        ended_at = datetime.fromisoformat(ended["at"]).replace(tzinfo=UTC)
        xid = int(ended["xid"]) if ended["xid"] else xid
    positions = lsn_number(match["lsn"]), lsn_number(match["prev"])
    return WalRecord(*positions, int(match["size"]), match["rmgr"], xid, text, ended_at)


def _bare() -> dict[str, str]:
    """Build an environment without the user's PGHOST and the like; times are told in UTC."""
    return {"PATH": os.defpath, "LC_ALL": "C", "TZ": "UTC", "PGTZ": "UTC"}


def _failed(name: str, subject: str, output: str, code: int) -> TieringError:
    cause = " ".join(output.split())[-800:] or f"exit code {code}"
    return PermanentError(f"run {name}", subject, cause, "Read its message; nothing was published.")
