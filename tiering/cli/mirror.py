"""The part of the `tiering` command that keeps other regions' copies of our buckets."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import output as out
from tiering.cli.common import Json
from tiering.cli.recovery.stream import run_in_foreground

if TYPE_CHECKING:
    from tiering.regions.api.mirror import Mirrors

SHOWN_MAX = 1_000


def mirror(
    once: Annotated[bool, typer.Option("--once", help="Copy what is missing now, and end.")] = False,
    compare: Annotated[bool, typer.Option("--compare", help="Copy nothing; name every object that differs.")] = False,
    read: Annotated[bool, typer.Option("--read", help="With --compare: read every byte of the mirrors.")] = False,
    as_json: Json = False,
) -> None:
    """Copy this region's buckets into the other regions', as they are, until SIGTERM or Ctrl-C.

    It needs no key. What is deleted at home stays there for another undo window. `tiering up` runs it by itself.

    Examples: `tiering mirror` · `tiering mirror --once` · `tiering mirror --compare --read`
    """
    from tiering.regions.api.mirror import Mirrors

    if (once and compare) or (read and not compare):
        raise typer.BadParameter("--once and --compare exclude each other; --read belongs to --compare")
    service = Mirrors(out.note)
    if compare:
        _compare(service, read, as_json)
        return
    if once:
        service.once()
        document = service.result()
    else:
        document = run_in_foreground(service)
    rows = service.rows()
    out.emit(document, as_json, out.table_of("mirrored", list(rows[0]), [list(row.values()) for row in rows]))
    if once and any(row["failed"] for row in rows):
        raise typer.Exit(out.FAILED)


def _compare(service: Mirrors, read: bool, as_json: bool) -> None:
    objects, different, shown = 0, 0, []
    with out.progress("comparing") as advance:
        for pair, found in service.compare(read=read):
            objects += 1
            advance(1)
            if found:
                different += 1
                shown.append((pair.region, pair.target.bucket, found.key, str(found.kind), found.size_bytes))
                del shown[SHOWN_MAX:]
    columns = ["region", "bucket", "key", "difference", "size_bytes"]
    document = {
        "objects": objects,
        "differences": different,
        "first": [dict(zip(columns, row, strict=True)) for row in shown],
    }
    out.emit(document, as_json, out.table_of(f"{different:,} of {objects:,} objects differ", columns, shown))
    if different:
        raise typer.Exit(out.DIFFERENCES)
