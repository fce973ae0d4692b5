"""`tiering adopt`: migrate the database of TradingAgents-CN."""

from __future__ import annotations

import ctypes
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from datetime import datetime
from typing import TYPE_CHECKING, Annotated

import typer

import tiering.sql
from tiering import errors
from tiering.cli import output as out
from tiering.cli.common import At, Json, instant
from tiering.context import opened

if TYPE_CHECKING:
    from tiering.ingest.platform.copy import Compared
    from tiering.ingest.platform.reading import Count

app = typer.Typer(
    name="adopt",
    no_args_is_help=True,
    rich_markup_mode=None,
    help="Bring the database of TradingAgents-CN along: look at it, copy and follow it, compare. It is only read.",
)
M_ARENA_MAX = -8
"""As glibc's malloc.h has it."""
Source = Annotated[
    str, typer.Argument(metavar="PLATFORM", help="The platform's .env, or mongodb://host:27017 without a password.")
]


@app.command()
def survey(platform: Source, as_json: Json = False) -> None:
    """Say what is in the platform's database, what each collection becomes, and what is wrong with it. Writes nothing.

    Time and room that a copy needs are estimated, from the sizes and from how long it took to read all of it now.

    Example: `tiering adopt survey ../TradingAgents-CN/.env`
    """
    from tiering.ingest.platform import reading
    from tiering.ingest.platform.plan.estimates import estimate_copy
    from tiering.ingest.platform.stores.mongo import platform_of

    began = time.monotonic()
    with closing(platform_of(platform)) as source, out.progress("reading") as advance:
        found, counts = reading.survey(source, advance)
    size_bytes = sum(one.size_bytes for one in found if not reading.reason_to_stay(one.name))
    estimate = estimate_copy(size_bytes, time.monotonic() - began)
    becomes = {count.collection: count.dataset for count in counts}
    rows = [
        (one.name, one.documents, out.bytes_shown(one.size_bytes), becomes.get(one.name, "stays"),
         reading.reason_to_stay(one.name))
        for one in found
    ]  # fmt: skip
    heads = ["collection", "documents", "size", "becomes", "why it stays"]
    document = {"collections": [out.plain(one) for one in found], "adopted": counts, "estimate": estimate}
    needs = [(f"{estimate.seconds / 60:,.0f} min", out.bytes_shown(estimate.size_bytes))]
    needed = out.table_of("a copy needs, as an estimate", ["time", "room in the hot tier"], needs)
    out.emit(document, as_json, out.table_of("the platform's database", heads, rows), flaws_shown(counts), needed)


@app.command()
def copy(platform: Source, as_json: Json = False) -> None:
    """Copy the histories. Killed, or called again later, it goes on with what is missing or was changed since.

    Example: `tiering adopt copy ../TradingAgents-CN/.env`
    """
    _run(platform, as_json, is_copy=True)


@app.command()
def follow(
    platform: Source,
    once: Annotated[bool, typer.Option("--once", help="One round, and end.")] = False,
    every: Annotated[float, typer.Option(metavar="SECONDS", min=0, help="How long to wait between rounds.")] = 60,
    as_json: Json = False,
) -> None:
    """Keep up with a platform that goes on writing, until Ctrl-C. May be killed, and called again.

    Each round says what it brought, and how many documents the platform wrote meanwhile. With --json, one document a
    round.

    Example: `tiering adopt follow ../TradingAgents-CN/.env`
    """
    from tiering.ingest.platform.follow import follow_once
    from tiering.ingest.platform.ready import make_ready
    from tiering.ingest.platform.stores.mongo import platform_of

    share_heaps()
    with closing(platform_of(platform)) as source, opened() as stores, _until_told() as stop:
        make_ready(stores, tiering.sql.read_all())
        while True:
            try:
                with out.progress("following") as advance:
                    done = follow_once(stores, source, advance)
                out.emit(done, True) if as_json else out.say(str(done))
            except errors.TransientError as exc:
                if once:
                    raise
                out.note(f"{exc} It is tried again.")
            if once or stop.wait(every):
                break


@contextmanager
def _until_told() -> Iterator[threading.Event]:
    """Yield an event that Ctrl-C or SIGTERM sets: the round is finished first; a second one ends it at once."""
    stop = threading.Event()

    def tell(number: int, _frame: object) -> None:
        stop.set()
        signal.signal(number, signal.default_int_handler)
        out.note("The round is finished first. Again: end at once; nothing is lost by it.")

    before = {number: signal.signal(number, tell) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield stop
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@app.command()
def verify(platform: Source, as_json: Json = False) -> None:
    """Compare the platform's database with the datasets, in every tier; exit code 3 where something is missing.

    Example: `tiering adopt verify ../TradingAgents-CN/.env`
    """
    if not _run(platform, as_json, is_copy=False):
        raise typer.Exit(out.DIFFERENCES)


@app.command()
def switch(platform: Source, at: At = None, as_json: Json = False) -> None:
    """Let this system take the place of a platform that was stopped: a last copy, and all of it compared.

    Refused while the platform is still written. Afterwards nothing of it overwrites what is here.

    Example: `tiering adopt switch ../TradingAgents-CN/.env`
    """
    from tiering.ingest.platform import switch as ops
    from tiering.ingest.platform.ready import make_ready
    from tiering.ingest.platform.stores.mongo import platform_of

    share_heaps()
    now = instant(at)
    with closing(platform_of(platform)) as source, opened() as stores, out.progress("switching") as advance:
        make_ready(stores, tiering.sql.read_all())
        done, found = ops.switch(stores, source, now, advance)
    tables = [datasets_shown(found)] if found else []
    out.emit({"switched_at": done.at, "datasets": found}, as_json, *tables, _switched("switched over at", done.at))


@app.command()
def back(platform: Source, as_json: Json = False) -> None:
    """Let the platform count again after a switch, and tell which rows it does not have. They stay here.

    Example: `tiering adopt back ../TradingAgents-CN/.env`
    """
    from tiering.ingest.platform import switch as ops
    from tiering.ingest.platform.stores.mongo import platform_of

    with closing(platform_of(platform)) as source, opened() as stores:
        done, since = ops.go_back(stores, source)
    rows = out.table_of("rows that the platform does not have", ["dataset", "dated since the switch"], since.items())
    document = {"switched_at": done.at, "rows_since": since}
    out.emit(document, as_json, rows, _switched("had been switched over at", done.at))


def _switched(text: str, at: datetime) -> out.Table:
    return out.table_of("", [text], [[at]])


def share_heaps() -> None:
    """Keep little of what was freed, as flow runs do: Arrow takes its memory from the C library, with two heaps."""
    import pyarrow as pa

    pa.set_memory_pool(pa.system_memory_pool())
    with suppress(AttributeError):  # of a C library that has no such thing
        ctypes.CDLL(None).mallopt(M_ARENA_MAX, 2)


def _run(platform: str, as_json: bool, *, is_copy: bool) -> bool:
    from tiering.ingest.platform import copy as ops
    from tiering.ingest.platform.ready import make_ready
    from tiering.ingest.platform.stores.mongo import platform_of

    share_heaps()
    title = "copying" if is_copy else "comparing"
    with closing(platform_of(platform)) as source, opened() as stores, out.progress(title) as advance:
        if is_copy:
            make_ready(stores, tiering.sql.read_all())
        found, counts = (ops.copy if is_copy else ops.verify)(stores, source, advance)
    out.emit({"datasets": found, "collections": counts}, as_json, datasets_shown(found), flaws_shown(counts))
    return not any(one.missing or one.different for one in found)


def datasets_shown(found: list[Compared]) -> out.Table:
    """Show what each dataset has, and what it lacks."""
    rows = [(one.dataset, one.expected, one.written, one.missing, one.different) for one in found]
    return out.table_of("datasets", ["dataset", "expected", "written now", "missing", "different"], rows)


def flaws_shown(counts: list[Count]) -> out.Table:
    """Show what was wrong with documents, and what became of them."""
    rows = [(count.collection, text, number, "settled") for count in counts for text, number in count.mended.items()]
    rows += [(count.collection, "said twice", count.twice, "kept once") for count in counts if count.twice]
    rows += [
        (count.collection, text, number, "set aside") for count in counts for text, number in count.set_aside.items()
    ]
    return out.table_of("what was wrong", ["collection", "flaw", "documents", "what became of them"], rows)
