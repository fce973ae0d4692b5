"""Write the addresses and passwords of the embedded servers to the `.env` file, keeping the user's own lines."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from itertools import count
from pathlib import Path

from tiering.config.env_file import write_env_file
from tiering.embedded.state import env_line, write_private
from tiering.model.buckets import names_azure
from tiering.settings import read_text, read_variables

BACKUP_KEY = "TIERING_BACKUP_KEY"


def is_embedded_url(url: str, port: int | None) -> bool:
    """Return whether a URL points to the given port on the loopback address, where the embedded servers listen."""
    return bool(re.search(rf"[@/]127\.0\.0\.1:{port}\b", url))


def find_redirected_urls(file: Path, variables: Mapping[str, str], names: Iterable[str]) -> list[str]:
    """List the variables among `names` whose URL in the env file has a different host or port than in `variables`."""
    lines = read_variables(file)[0]
    replaced_names = [name for name in names if lines.get(name) and name in variables]
    return [name for name in replaced_names if _address_of(lines[name]) != _address_of(variables[name])]


def _address_of(url: str) -> str:
    return url.partition("://")[2].rpartition("@")[2].partition("/")[0]


def save_copy(file: Path, directory: Path) -> Path:
    """Back up an env file under a new name in `directory`, since it may hold the only copy of a password."""
    paths = (directory / f"replaced-{number}.env" for number in count(1))
    copy = next(path for path in paths if not path.exists())
    write_private(copy, read_text(file))
    return copy


def update_env(
    file: Path, variables: Mapping[str, str], stale: Mapping[str, int | None], *, is_key_changing: bool
) -> None:
    """Replace or add variables in an env file, and keep its other lines. Only the file's owner can read it.

    Args:
        file: The file, usually `.env`.
        variables: The variables to write.
        stale: The URL variables of embedded servers that no longer exist, with their former ports.
        is_key_changing: Whether the backup encryption key is being rotated, so that the new key must replace the
            file's.
    """
    updates = dict(variables)
    lines = [(line.partition("=")[0].strip(), line) for line in (read_text(file) if file.exists() else "").splitlines()]
    set_names = {name for name, line in lines if line.partition("=")[2].strip()}
    is_on_azure = any(name == "TIERING_BACKUP_BUCKET" and names_azure(line) for name, line in lines)
    if "TIERING_BACKUP_S3_URL" in set_names or is_on_azure:
        updates.pop("TIERING_BACKUP_BUCKET", None)  # it names a bucket at that endpoint
    if BACKUP_KEY in set_names and not is_key_changing:
        # The user may have rotated the key in the file; overwriting that list would make backups undecryptable.
        updates.pop(BACKUP_KEY, None)
    kept_lines = [
        line
        for name, line in lines
        if name not in updates and not (name in stale and is_embedded_url(line, stale[name]))
    ]
    write_env_file(file, "\n".join([*kept_lines, *(env_line(name, value) for name, value in updates.items())]) + "\n")
