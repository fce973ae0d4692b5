"""The part of the `tiering` command that fills the cache before anybody asks."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tiering import errors
from tiering.access.plan.warming import Mode
from tiering.cli import output as out
from tiering.cli.common import At, Json, instant
from tiering.context import opened

if TYPE_CHECKING:
    from tiering.access.preload.plan.model import Prediction
    from tiering.access.warm.warming import Warmed

MARKETS = ("CN", "HK", "US")
ROWS_MAX = 40


def warm(
    market: Annotated[str | None, typer.Option("--market", help="CN, HK or US.  [all three]")] = None,
    mode: Annotated[
        Mode | None, typer.Option("--mode", help="What is loaded.  [what was due last at the exchange]")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show what would be loaded, and load nothing.")] = False,
    any_day: Annotated[
        bool, typer.Option("--any-day", help="Also on a day without trading: after Redis lost its memory, say.")
    ] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Load into the cache what is asked for most, best hits per byte first, as far as Redis has room for it.

    Examples: `tiering warm --dry-run` · `tiering warm --market HK --mode pre-market` · `tiering warm --any-day --json`
    """
    from tiering.access.plan.warming import mode_at
    from tiering.access.warm.warming import warm_market
    from tiering.settings import load_settings

    if market is not None and market not in MARKETS:
        raise typer.BadParameter(f"one of {', '.join(MARKETS)}", param_hint="--market")
    now, settings = instant(at), load_settings()
    with opened() as stores:
        predicted = _predicted(stores, now)
        policies = stores.policies
    runs = []
    for market_code in [market] if market else MARKETS:
        with out.progress(f"warming {market_code}") as advance:
            last = 0

            def report(done: int, total: int) -> None:
                nonlocal last
                advance(done - last, total=total)
                last = done

            chosen = mode or mode_at(market_code, now)
            runs.append(
                warm_market(
                    settings,
                    policies,
                    market_code,
                    chosen,
                    now,
                    predicted=predicted,
                    dry_run=dry_run,
                    any_day=any_day,
                    advance=report,
                )  # fmt: skip
            )
    _show(runs, as_json, dry_run)
    if any(warmed.failed for warmed in runs):
        raise typer.Exit(out.FAILED)


def _predicted(stores: Any, now: datetime) -> tuple[Prediction, ...]:
    from tiering.access.preload import model as preload

    try:
        return preload.predict(stores, now)
    except errors.TieringError as exc:
        out.note(f"no predictions: {exc}")
        return ()


def _show(runs: list[Warmed], as_json: bool, dry_run: bool) -> None:
    """Print the runs; a table shows the best of each, JSON all."""
    heads = ["key", "bytes", "probability", "why", "left out"]
    tables = []
    for run in runs:
        rows = [
            (
                choice.candidate.key,
                choice.size_bytes,
                choice.candidate.probability,
                choice.candidate.why,
                choice.left_out,
            )
            for choice in (*run.failed, *run.loaded[:ROWS_MAX], *run.left_out[: ROWS_MAX // 4])
        ]
        title = f"{run.market} {run.mode}{' (dry run)' if dry_run else ''}: {run}"
        if rows:
            tables.append(out.table_of(title, heads, rows))
        elif not as_json:
            out.note(title)
        for note in run.notes:
            out.note(f"{run.market}: {note}")
    out.emit({"dry_run": dry_run, "markets": runs}, as_json, *tables)
