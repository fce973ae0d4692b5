"""Find out before a restore what the programs for test restores on this machine lack."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

from pydantic import SecretStr

from tiering.backup.plan.dumps import CRON, TIMESCALE
from tiering.backup.postgres.logical.take import database_urls, find_dump_tools
from tiering.backup.stores.postgres.dump_restore import SCRATCH_HINT
from tiering.backup.stores.postgres.extensions import list_unavailable, read_cluster_extensions, read_dumped_extensions
from tiering.backup.stores.postgres.programs import PgTools, describe_installation, find_programs
from tiering.embedded import StackError, find_postgres_bin
from tiering.settings import Settings


@dataclass(frozen=True, slots=True)
class MissingExtensions:
    """Extensions that the server for test restores lacks. `is_used` says whether tables or views depend on them."""

    text: str
    remedy: str
    is_used: bool


def find_missing_extensions(
    settings: Settings, source: str, url: SecretStr, major: int, *, is_logical: bool
) -> Iterator[MissingExtensions]:
    """Compare a PostgreSQL server's extensions with those of the server that would test its backups.

    Missing programs and TimescaleDB, which needs the exact version, have their own checks.
    """
    extensions = read_dumped_extensions(database_urls(settings, source)) if is_logical else read_cluster_extensions(url)
    if is_logical:
        extensions.pop(CRON, None)  # a test restore leaves it out
    used = [name for name, is_used in extensions.items() if is_used]
    if is_logical and settings.scratch_pg_url:
        place = "the server in TIERING_SCRATCH_PG_URL"
        missing = list_unavailable(settings.scratch_pg_url, extensions)
    elif tools := find_dump_tools(major, used) if is_logical else _find_tools(major, list(extensions)):
        place = f"the PostgreSQL in {tools.bin}"
        missing = tools.list_missing(extensions)
    else:
        return
    for is_used in (True, False):
        names = [name for name in missing if extensions[name] == is_used and name != TIMESCALE]
        if not names:
            continue
        effect = "test restores and drills fail" if is_logical else "test restores and drills skip some tables"
        text = f"{effect}, because {place} lacks {', '.join(names)}"
        if not is_used:
            text = f"{place}, which runs the test restores, lacks {', '.join(names)}; no table needs that yet"
        remedy = describe_installation(major, names)
        if is_logical:
            remedy = SCRATCH_HINT if settings.scratch_pg_url else f"{remedy} Or: {SCRATCH_HINT}"
        yield MissingExtensions(text, remedy, is_used)


def _find_tools(major: int, extensions: list[str]) -> PgTools | None:
    default_bin = None
    with suppress(StackError):
        default_bin = find_postgres_bin()
    directory = find_programs(major, default_bin, extensions)
    return PgTools(directory) if directory else None
