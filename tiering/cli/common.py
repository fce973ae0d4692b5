"""Options and helpers that several commands share."""

from __future__ import annotations

import getpass
import signal
import sys
import threading
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.model import Unit
from tiering.model.text import one_line
from tiering.policy.instants import parse_instant
from tiering.policy.spans import unit_of

if TYPE_CHECKING:
    from tiering.service import Service
    from tiering.stores.opening import Stores

Json = Annotated[bool, typer.Option("--json", help="One JSON document on stdout; everything else goes to stderr.")]
Class = Annotated[str | None, typer.Option("--class", help="Only datasets of this data class.")]
OneDataset = Annotated[str | None, typer.Option("--dataset", help="Only this dataset.")]
At = Annotated[
    str | None, typer.Option("--at", help="The instant to judge ages at, with time zone: 2026-11-22T08:00Z.  [now]")
]


def actor() -> str:
    """Name the person for the audit trail."""
    try:
        return f"tiering ({getpass.getuser()})"
    except (KeyError, OSError):  # a user id without a name, as in many containers
        return "tiering"


def unit_named(stores: Stores, text: str) -> Unit:
    """Read a unit's name as `explain` writes it: `market_bars/2024-01-05`, with or without `T08` and `/g2`.

    Raises:
        BadArgument: no dataset, no date, or not where a unit begins.
    """
    parts = text.split("/")
    hint = "Write it as `tiering explain` does: market_bars/2024-01-05."
    dataset = stores.policies.dataset(parts[0])
    if dataset is None or len(parts) not in (2, 3):
        raise errors.BadArgument("read unit name", text, "no unit of a known dataset", hint)
    try:
        begin = datetime.strptime(parts[1], "%Y-%m-%dT%H" if "T" in parts[1] else "%Y-%m-%d").replace(tzinfo=UTC)
    except ValueError:
        raise errors.BadArgument("read unit name", text, f"{parts[1]!r} is no date", hint) from None
    bounds = unit_of(begin, dataset.unit)
    if bounds[0] != begin:
        raise errors.BadArgument(
            "read unit name",
            text,
            f"units of {dataset.name} are {dataset.unit} long",
            f"You mean {bounds[0]:%Y-%m-%d}.",
        )
    return Unit(dataset.name, *bounds)


def instant(text: str | None) -> datetime:
    """Read --at.

    Raises:
        BadParameter: no instant, or one without time zone.
    """
    if text is None:
        return datetime.now(UTC)
    try:
        return parse_instant(text)
    except errors.BadArgument as exc:
        raise typer.BadParameter(f"{text!r}: {exc.cause}. {exc.hint}", param_hint="--at") from None


def run_in_foreground(service: Service) -> dict[str, object]:
    """Run a service until SIGTERM or Ctrl-C, with a status line on a terminal; return what it did."""
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    ended = threading.Event()
    teller = threading.Thread(target=_tell_progress, args=(service, ended), name="progress")
    teller.start()
    try:
        service.run(stop)
    finally:
        ended.set()
        teller.join()
    return service.result()


def _tell_progress(service: Service, ended: threading.Event) -> None:
    if not sys.stderr.isatty():
        return
    while not ended.wait(1.0):
        sys.stderr.write(f"\r\x1b[K{one_line(service.status())}")
        sys.stderr.flush()
    sys.stderr.write("\n")
