"""The part of the `tiering` command that keeps the heartbeat ledger beside the primary."""

from __future__ import annotations

import math
from typing import Annotated

import typer

from tiering.cli import output as out
from tiering.cli.common import Json
from tiering.cli.recovery.stream import run_in_foreground


def heartbeat(
    new_chain: Annotated[
        bool, typer.Option("--new-chain", help="Begin another history, after a restore made the stores disagree.")
    ] = False,
    seconds: Annotated[float | None, typer.Option(help="End after so long.  [never]", min=1)] = None,
    as_json: Json = False,
) -> None:
    """Write a hash-chained row a second into every store, and keep in the vault what the servers look like.

    Drills and recoveries read from it how far a restore reaches, whether it is exact, and whether it is sound. Run it
    once, beside the primary, as a service; it brings stores level that were away.

    Example: `tiering heartbeat` · `tiering heartbeat --seconds 60`
    """
    from tiering.recovery.heartbeat_service import Heartbeat

    service = Heartbeat(out.note, new_chain, math.inf if seconds is None else seconds)
    document, rows = run_in_foreground(service), service.rows()
    out.emit(document, as_json, out.table_of("heartbeat", ["store", "last", "problem"], rows))
    if any(problem for *_, problem in rows):
        raise typer.Exit(out.FAILED)
