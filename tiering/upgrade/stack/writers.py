"""Infer from a data directory's files which server program wrote it. Releases before 0.3.0 did not record that."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

from tiering.embedded.state import ProgramOrigin, ServerProgram, StackState

LARGE_DISK_OFFSET_BYTES = 5
"""The offset size that identifies volumes from SeaweedFS's large-disk build, which the wheel contains.

Standard builds write 4-byte offsets. Neither build can read the other's volumes.
"""


def detect_writer(stack: Path, service: str) -> ServerProgram | None:
    """Inspect a service's data directory to find out which server program wrote it. Return None if any program will
    do.
    """
    detect = {"postgres": _detect_postgres, "redis": _detect_redis, "mongo": _detect_mongo, "s3": _detect_s3}[service]
    return detect(stack / service)


def find_unrecorded_program(state: StackState, service: str, executable: str) -> str | None:
    """Return the program on PATH if none is recorded for a service, because those releases preferred PATH."""
    return None if state.program(service) else shutil.which(executable)


def _detect_postgres(directory: Path) -> ServerProgram | None:
    if not (directory / "PG_VERSION").exists():
        return None
    version = (int((directory / "PG_VERSION").read_text()),)
    options = directory / "postmaster.opts"  # the command line of the last start
    path = options.read_text().partition(' "')[0] if options.exists() else ""
    is_from_wheel = not path or "/pgserver/pginstall/" in path
    return ServerProgram(
        "PostgreSQL",
        version,
        "" if is_from_wheel else path,
        ProgramOrigin.WHEEL if is_from_wheel else ProgramOrigin.PATH,
    )


def _detect_redis(directory: Path) -> ServerProgram | None:
    writers = []
    for snapshot in directory.glob("*/appendonlydir/*.base.rdb"):
        with snapshot.open("rb") as file:
            if match := re.search(rb"(redis|valkey)-ver.(\d+)\.(\d+)", file.read(64), re.DOTALL):
                writers.append((match[1].decode().title(), (int(match[2]), int(match[3]))))
    return ServerProgram(*max(writers), "", ProgramOrigin.WHEEL) if writers else None


def _detect_mongo(directory: Path) -> ServerProgram | None:
    """Identify a `mongod` from PATH by the symbolic link to it in the MongoDB directory.

    A SecantusDB directory has no such link, and is migrated instead.
    """
    link = directory / "mongod"
    return ServerProgram("MongoDB", (), str(link.readlink()), ProgramOrigin.PATH) if link.is_symlink() else None


def _detect_s3(directory: Path) -> ServerProgram | None:
    volume = next((file for file in directory.glob("*.vif") if file.stat().st_size), None)
    if volume is None:
        return None
    if json.loads(volume.read_text()).get("bytesOffset") == LARGE_DISK_OFFSET_BYTES:
        return ServerProgram("SeaweedFS", (), "", ProgramOrigin.WHEEL)
    return ServerProgram("SeaweedFS", (), shutil.which("weed") or "", ProgramOrigin.PATH)
