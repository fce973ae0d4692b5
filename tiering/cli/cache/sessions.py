"""The part of the `tiering` command that shows and evens out where users' sessions are in a Redis Cluster."""

from __future__ import annotations

import time
from typing import Annotated

import typer
from pydantic import SecretStr

from tiering import errors
from tiering.cli import output as out
from tiering.cli.common import Json

app = typer.Typer(help="Which Redis master has which users' sessions.", no_args_is_help=True)


@app.command()
def show(as_json: Json = False) -> None:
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


@app.command()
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
