"""Find the server executables: the versions from Tiering's lock file if installed, else suitable system versions.

Never downloads: `tiering.embedded.install` does that.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tiering.embedded.errors import StackError
from tiering.embedded.install import check_cpu, find_installed
from tiering.embedded.processes import bare_environment
from tiering.settings import load_server_settings

# 17 is the first with the builtin C.UTF-8 locale and summarize_wal (incremental backups).
POSTGRES_VERSION_MIN = 17
# An older one does not load the snapshots of this one.
REDIS_VERSION_MIN = 8
# The oldest whose oplog is restored.
MONGODB_VERSION_MIN = 6
SUITABLE_VERSIONS = {
    "postgres": [("PostgreSQL", POSTGRES_VERSION_MIN)],
    "redis-server": [("Redis", REDIS_VERSION_MIN), ("Redis", 0), ("Valkey", 0)],
    "mongod": [("MongoDB", MONGODB_VERSION_MIN)],
    "weed": [("SeaweedFS", 0)],
}
"""For each program, the acceptable products and their lowest major versions, the best first."""

DEBIAN_POSTGRES = Path("/usr/lib/postgresql")
"""The folder in which Debian and Ubuntu install PostgreSQL, as `<major version>/bin`. It is not on PATH."""

VERSION_LINES = {
    "PostgreSQL": r"\(PostgreSQL\) (\d+(?:\.\d+)*)",
    "Redis": r"^Redis server v=(\d+(?:\.\d+)*)",
    "Valkey": r"^(?:Valkey s|S)erver v=(\d+(?:\.\d+)*)",
    "MongoDB": r"^db version v(\d+(?:\.\d+)*)",
    "SeaweedFS": r"^version \d+GB (\d+(?:\.\d+)*)",
}


def find_postgres_bin() -> Path:
    """Return the directory that contains PostgreSQL's programs. Raises StackError if PostgreSQL is not installed."""
    return _find_program("postgres", f"PostgreSQL {POSTGRES_VERSION_MIN} or later").parent


def find_redis_server() -> Path:
    """Find redis-server: the version that Tiering installed, or a recent version on PATH.

    If neither exists, fall back to an older Redis or to Valkey.

    Raises:
        StackError: there is none.
    """
    return _find_program("redis-server", "Redis")


def find_mongod() -> Path:
    """Return the path of MongoDB's server program, `mongod`. Raises StackError if it is not installed."""
    return _find_program("mongod", f"MongoDB {MONGODB_VERSION_MIN} or later")


def find_on_system(name: str) -> Path | None:
    """Return the first program of this name and a suitable version on PATH, or None.

    PostgreSQL is also looked for where Debian installs it.
    """
    programs = list(_programs_on_path(name))
    if name == "postgres":
        debian = sorted(DEBIAN_POSTGRES.glob("[1-9][0-9]/bin/postgres"), reverse=True)
        programs = [path.resolve() for path in (*programs, *debian) if path.resolve().with_name("initdb").exists()]
    candidates = (
        program for minimum in SUITABLE_VERSIONS[name] for program in programs if _is_suitable(program, *minimum)
    )
    return next(candidates, None)


def read_version(program: Path) -> tuple[str, tuple[int, ...]]:
    """Run a server's program to learn its product and version, such as `("PostgreSQL", (18, 6))`.

    Raises:
        StackError: it does not run, or is none of `VERSION_LINES`.
    """
    command = [program, "version" if program.name == "weed" else "--version"]
    hint = "Run `tiering servers verify --repair`, or reinstall the program if it is your own."
    try:
        result = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, env=bare_environment(program.parent), check=False
        )
    except OSError as exc:
        raise StackError("run", str(program), exc.strerror or str(exc), hint) from exc
    output = (result.stdout + result.stderr).decode(errors="replace")
    for product, pattern in VERSION_LINES.items():
        if match := re.search(pattern, output, re.MULTILINE):
            # Valkey calls itself Redis when it is started under that name.
            is_valkey = product == "Redis" and program.resolve().name.startswith("valkey")
            return "Valkey" if is_valkey else product, tuple(int(number) for number in match[1].split("."))
    if program.name == "mongod":
        check_cpu()
    cause = output.strip().partition("\n")[0] or f"exit code {result.returncode}"
    raise StackError("read the version of", str(program), cause, hint)


def _find_program(name: str, subject: str) -> Path:
    settings = load_server_settings()
    bin_dir = find_installed(name, settings)
    if (bin_dir is None or settings.servers_prefer_path) and (program := find_on_system(name)):
        return program
    if bin_dir is None:
        hint = "Run `tiering servers install`. That command needs Tiering's Python extra `embedded`."
        raise StackError(
            "find",
            subject,
            "the program is neither installed in Tiering's directory of server programs nor on PATH",
            hint,
        )
    return bin_dir / name


def _is_suitable(program: Path, product: str, version_min: int) -> bool:
    with contextlib.suppress(StackError):
        actual_product, version = read_version(program)
        return actual_product == product and version[0] >= version_min
    return False


def _programs_on_path(name: str) -> Iterator[Path]:
    """Yield every program of this name on PATH, in order."""
    for directory in os.get_exec_path():
        if program := shutil.which(name, path=directory):
            yield Path(program).absolute()


def find_script(name: str) -> Path | None:
    """Return the path of a program that pip installed next to the current Python interpreter, or None."""
    directories = (Path(sys.executable).parent, Path(sys.prefix) / "bin")
    return next((directory / name for directory in directories if (directory / name).exists()), None)
