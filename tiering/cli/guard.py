"""The part of the `tiering` command that guards a region."""

from __future__ import annotations

from tiering.cli import output as out
from tiering.cli.common import Json
from tiering.cli.recovery.stream import run_in_foreground


def guard(as_json: Json = False) -> None:
    """Keep this region the primary as long as that is sure, and fence it as soon as it is not.

    Run it as a service in every region that could be the primary. It renews a lease in the witness's bucket every 5 s;
    after 30 s without, PostgreSQL becomes read-only, MongoDB's primary steps down, and writes to Redis wait. Ended or
    killed, it fences as well, unless it is started again within that time.

    Example: `tiering guard`
    """
    from tiering.regions.api.guard import RegionGuard

    document = run_in_foreground(RegionGuard(out.note))
    out.emit(document, as_json, out.table_of("", list(document), [list(document.values())]))
