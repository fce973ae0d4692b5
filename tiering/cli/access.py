"""Commands for the Redis cache: `warm`, `preload` and `sessions`."""

from __future__ import annotations

import time
from dataclasses import asdict
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any

import typer
from pydantic import SecretStr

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
preload_app = typer.Typer(no_args_is_help=True, help="Learned pre-loading: train the model, show it, ask it.")
sessions_app = typer.Typer(help="Which Redis master has which users' sessions.", no_args_is_help=True)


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
    _show_warmed(runs, as_json, dry_run)
    if any(warmed.failed for warmed in runs):
        raise typer.Exit(out.FAILED)


def _predicted(stores: Any, now: datetime) -> tuple[Prediction, ...]:
    from tiering.access.preload import model as preload

    try:
        return preload.predict(stores, now)
    except errors.TieringError as exc:
        out.note(f"no predictions: {exc}")
        return ()


def _show_warmed(runs: list[Warmed], as_json: bool, dry_run: bool) -> None:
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


@preload_app.command()
def train(at: At = None, as_json: Json = False) -> None:
    """Learn from the log of reads now; deploy the model if it beats simple rules. Each night a flow does it.

    Example: `tiering preload train --json`
    """
    from tiering.access.preload import model as preload

    with opened() as stores:
        trained = preload.train(stores, instant(at))
    out.emit(asdict(trained), as_json)
    out.note(str(trained))


@preload_app.command("show")
def show_preload(at: At = None, as_json: Json = False) -> None:
    """Show the last training, and what the deployed model expects to be read next.

    Example: `tiering preload show --at 2026-11-23T09:30+08:00`
    """
    from tiering.access.preload import model as preload

    now = instant(at)
    with opened() as stores:
        trained, expected = preload.show(stores), preload.predict(stores, now)
    rows = [[prediction.key, f"{prediction.probability:.2f}"] for prediction in expected]
    title = f"{len(rows)} keys expected at {now:%Y-%m-%d %H:%M}Z"
    document = {
        "training": asdict(trained) if trained else None,
        "expected": [asdict(prediction) for prediction in expected],
    }
    out.emit(document, as_json, out.table_of(title, ["key", "probability"], rows))
    out.note(f"last training: {trained or 'none yet'}")


@sessions_app.command("show")
def show_sessions(as_json: Json = False) -> None:
    """Show the mapping: ranges of users, their hash tags and slots, and the master that has them.

    Example: `tiering sessions show`
    """
    from tiering.access import rebalance as ops

    stretches = ops.show(_url())
    heads = ["ranges", "tags", "slots", "master", "keys"]
    rows = [
        (f"{s.first}–{s.last}", " – ".join(s.tags), "–".join(map(str, s.slots)), s.master, s.keys) for s in stretches
    ]
    out.emit({"stretches": stretches}, as_json, out.table_of("sessions", heads, rows))


@sessions_app.command()
def rebalance(
    seconds: Annotated[float, typer.Option(min=0.1, help="How long load is measured.")] = 10.0,
    tolerance: Annotated[float, typer.Option(min=0, help="So much over the mean is even enough.")] = 0.1,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Measure and say what would move.")] = False,
    as_json: Json = False,
) -> None:
    """Move ranges of users from busy masters to idle ones, while everybody goes on. What broke off is ended first.

    Examples: `tiering sessions rebalance --dry-run` · `tiering sessions rebalance --seconds 60`
    """
    from tiering.access import rebalance as ops

    done = ops.rebalance(_url(), lambda: time.sleep(seconds), tolerance=tolerance, dry_run=dry_run)
    rows = [(s.number, s.slot, s.source, s.target, round(s.load)) for s in done.shifts]
    title = "would go" if dry_run else f"went, with {done.keys} keys"
    table = out.table_of(f"{len(rows)} ranges {title}", ["range", "slot", "from", "to", done.measure], rows)
    loads = out.table_of("load before", ["master", done.measure], [(name, round(n)) for name, n in done.loads.items()])
    out.emit({"dry_run": dry_run, **out.plain(done)}, as_json, loads, table)


def _url() -> SecretStr:
    from tiering.settings import load_settings

    url = load_settings().redis_url
    if url is None:
        raise errors.SettingsError("read settings", "TIERING_REDIS_URL", "not set", "Sessions are in Redis.")
    return url
