"""Check that the directory for temporary files (the scratch directory) has enough free space before it is used."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

from tiering import errors
from tiering.model.text import format_bytes

HINT = "Free disk space in the scratch directory, or set TIERING_SCRATCH_DIR to a directory on a larger file system."


def require_scratch_space(scratch_dir: Path | None, needed_bytes: int, operation: str, subject: str) -> None:
    """Check that the scratch directory has enough free space, without reserving it.

    If `scratch_dir` is None, the system's temporary directory is checked.

    Raises:
        StoreFull: Less than `needed_bytes` is free.
        SettingsError: The directory cannot be read.
    """
    directory = scratch_dir or tempfile.gettempdir()
    try:
        free_bytes = shutil.disk_usage(directory).free
    except OSError as exc:
        cause = f"the scratch directory {directory} cannot be used: {exc.strerror}"
        raise errors.SettingsError(
            operation, subject, cause, "Create the directory, or correct TIERING_SCRATCH_DIR."
        ) from exc
    if free_bytes < needed_bytes:
        cause = (
            f"the operation needs about {format_bytes(needed_bytes)} of scratch space, but {directory} has only "
            f"{format_bytes(free_bytes)} free"
        )
        raise errors.StoreFull(operation, subject, cause, HINT)
