"""The part of the `tiering` command that trains the model of pre-loading, and shows what it is worth."""

from __future__ import annotations

from dataclasses import asdict

import typer

from tiering.cli import output as out
from tiering.cli.common import At, Json, instant
from tiering.context import opened

app = typer.Typer(no_args_is_help=True, help="Learned pre-loading: train the model, show it, ask it.")


@app.command()
def train(at: At = None, as_json: Json = False) -> None:
    """Learn from the log of reads now; deploy the model if it beats simple rules. Each night a flow does it.

    Example: `tiering preload train --json`
    """
    from tiering.access.preload import model as preload

    with opened() as stores:
        trained = preload.train(stores, instant(at))
    out.emit(asdict(trained), as_json)
    out.note(str(trained))


@app.command()
def show(at: At = None, as_json: Json = False) -> None:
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
