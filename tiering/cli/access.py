"""Commands for the Redis cache: `warm-cache`, `preload` and `sessions`."""

from __future__ import annotations

import time
from datetime import datetime
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.access.plan import Mode, mode_at
from tiering.cli import output
from tiering.cli.common import At, Json, PreviewAt, parse_time_option
from tiering.context import open_current_stores
from tiering.model.text import format_time, plural

if TYPE_CHECKING:
    from pydantic import SecretStr

    from tiering.access import KeyPrediction, WarmingResult
    from tiering.stores.opening import Stores

MARKETS = ("CN", "HK", "US")
ROWS_MAX = 40

preload_app = typer.Typer(help="Train and inspect the model that predicts cache reads.", no_args_is_help=True)
sessions_app = typer.Typer(help="Show and rebalance user sessions across Redis masters.", no_args_is_help=True)


def warm(
    market: Annotated[
        str | None,
        typer.Option(
            "--market",
            help="Load only the data of this stock market: CN, HK or US. By default, all three markets are loaded.",
        ),
    ] = None,
    mode: Annotated[
        Mode | None,
        typer.Option(
            "--mode",
            help="Choose which set of cache keys to load into Redis. By default, the command loads the same "
            "keys as the market's most recent scheduled run.",
        ),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be loaded.")] = False,
    any_day: Annotated[
        bool,
        typer.Option(
            "--any-day",
            help="Load the cache even if the market is closed today, for example after Redis has restarted.",
        ),
    ] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Load the most requested market data into the Redis cache.

    The keys with the most expected reads per byte are loaded first, for as long as Redis has free memory. See
    docs/optional/warming.md.

    Examples:
        tiering warm-cache --dry-run
        tiering warm-cache --market HK --mode pre-market
    """
    from tiering.access import warm_market
    from tiering.settings import load_settings

    if market is not None and market not in MARKETS:
        raise typer.BadParameter(f"the market must be one of {', '.join(MARKETS)}", param_hint="--market")
    now = parse_time_option(at)
    settings = load_settings()
    with open_current_stores() as stores:
        predicted = _predict_keys(stores, now)
        policies = stores.policies
    runs = []
    for market_code in [market] if market else MARKETS:
        warm_mode = mode or mode_at(market_code, now)
        with output.progress(f"warming {market_code}") as advance:
            result = warm_market(
                settings, policies, market_code, warm_mode, now, predicted=predicted, dry_run=dry_run, any_day=any_day,
                advance=lambda result, total: advance(total=total, done=result),
            )  # fmt: skip
        runs.append(result)
    _show_warming_results(runs, as_json, dry_run)
    if any(result.failed for result in runs):
        raise typer.Exit(output.FAILED)


def _predict_keys(stores: Stores, now: datetime) -> tuple[KeyPrediction, ...]:
    from tiering.access import predict_reads

    try:
        return predict_reads(stores, now)
    except errors.TieringError as exc:
        output.note(f"No reads could be predicted: {exc}")
        return ()


def _show_warming_results(runs: list[WarmingResult], as_json: bool, dry_run: bool) -> None:
    """Print which keys were loaded into the cache for each market. The tables show the top keys, and JSON has all."""
    headers = ["key", "bytes", "probability", "reason", "skipped"]
    tables = []
    for run in runs:
        top_keys = (*run.failed, *run.loaded[:ROWS_MAX], *run.left_out[: ROWS_MAX // 4])
        rows = [(c.candidate.key, c.size_bytes, c.candidate.probability, c.candidate.why, c.left_out) for c in top_keys]
        title = f"{run.market} {run.mode}{' (dry run)' if dry_run else ''}: {run}"
        if rows:
            tables.append(output.Table(title, headers, rows, ["probability", "bytes"]))
        elif not as_json:
            output.note(title)
        for note in run.notes:
            output.note(f"{run.market}: {note}")
    output.emit({"dry_run": dry_run, "markets": runs}, as_json, *tables)


@preload_app.command()
def train(at: At = None, as_json: Json = False) -> None:
    """Train the model that predicts which cache keys will be read.

    The model learns from the log of past reads. The trained model is used only if it predicts cache reads better than
    simple rules, such as "most recently read". A scheduled flow trains the prediction model every night. See
    docs/optional/warming.md.

    Examples:
        tiering preload train
    """
    from tiering.access import train_model

    with open_current_stores() as stores:
        training = train_model(stores, parse_time_option(at))
    output.emit(training, as_json)
    output.note(str(training))


@preload_app.command("show")
def show_preload(at: PreviewAt = None, as_json: Json = False) -> None:
    """Show the last training result and the predicted cache reads.

    Examples:
        tiering preload show --at 2026-11-23T09:30+08:00
    """
    from tiering.access import latest_training, predict_reads

    now = parse_time_option(at)
    with open_current_stores() as stores:
        training = latest_training(stores)
        predictions = predict_reads(stores, now)
    rows = [[prediction.key, f"{prediction.probability:.2f}"] for prediction in predictions]
    title = f"keys expected at {format_time(now)}"
    output.emit(
        {"training": training, "expected": predictions}, as_json, output.Table(title, ["key", "probability"], rows)
    )
    output.note(f"last training: {training or 'none yet'}")


@sessions_app.command("show")
def show_sessions(as_json: Json = False) -> None:
    """Show which users' sessions each Redis master stores.

    The output lists the ranges of users, the hash tags and the hash slots of each Redis master.

    Examples:
        tiering sessions show
    """
    from tiering.access import list_range_groups

    ranges = list_range_groups(_redis_url())
    headers = ["ranges", "tags", "slots", "master", "keys"]
    rows = [(f"{s.first}–{s.last}", " – ".join(s.tags), "–".join(map(str, s.slots)), s.master, s.keys) for s in ranges]
    output.emit({"stretches": ranges}, as_json, output.Table("sessions", headers, rows))


@sessions_app.command()
def rebalance(
    seconds: Annotated[
        float, typer.Option(min=0.1, help="Measure the load on each Redis master for this many seconds.")
    ] = 10.0,
    tolerance: Annotated[
        float,
        typer.Option(
            min=0, help="Allow a master's load to exceed the average by this fraction. For example, 0.1 means 10%."
        ),
    ] = 0.1,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show which sessions would move, without moving them.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Move user sessions from busy Redis masters to idle masters.

    Your applications can keep using Redis while sessions are moved. If an earlier move of sessions was interrupted, the
    command completes that move first.

    Examples:
        tiering sessions rebalance --dry-run
        tiering sessions rebalance --seconds 60
    """
    from tiering.access import rebalance_cache

    result = rebalance_cache(_redis_url(), lambda: time.sleep(seconds), tolerance=tolerance, dry_run=dry_run)
    rows = [(s.number, s.slot, s.source, s.target, round(s.load)) for s in result.shifts]
    title = "ranges to move" if dry_run else f"ranges moved ({plural(result.keys, 'key')})"
    table = output.Table(title, ["range", "slot", "from", "to", result.measure], rows)
    loads = output.Table(
        "load before", ["master", result.measure], [(name, round(n)) for name, n in result.loads.items()]
    )
    output.emit({"dry_run": dry_run, **output.plain(result)}, as_json, loads, table)


def _redis_url() -> SecretStr:
    from tiering.settings import load_settings

    url = load_settings().redis_url
    if url is None:
        raise errors.SettingsError(
            "read settings",
            "TIERING_REDIS_URL",
            "this variable is not set",
            "Sessions are stored in Redis. Set the variable to the URL of your Redis server.",
        )
    return url
