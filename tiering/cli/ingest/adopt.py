"""The `tiering adopt` commands, which migrate the MongoDB data of the application TradingAgents-CN into Tiering."""

from __future__ import annotations

import ctypes
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import At, Json, actor, parse_time_option
from tiering.context import open_current_stores
from tiering.model.text import format_bytes

if TYPE_CHECKING:
    from tiering.lifecycle.plan import PastRetention
    from tiering.stores.opening import Stores
    from tiering.tradingagents.adoption import (
        CollectionCoverage,
        ComparisonResult,
        ConversionCounts,
        DatabaseReport,
        PlatformServer,
    )

app = typer.Typer(
    help="Copy, restore or migrate the database of TradingAgents-CN.\n\nSee docs/tradingagents/adopting.md.",
    no_args_is_help=True,
)
M_ARENA_MAX = -8
"""The `mallopt` parameter that limits the number of arenas, from glibc's malloc.h."""
Source = Annotated[
    str | None,
    typer.Argument(
        metavar="PLATFORM",
        help="The .env file of TradingAgents-CN, or the URL of its MongoDB without a password. The default "
        "is TIERING_PLATFORM_URL.",
    ),
]


@app.command()
def survey(platform: Source = None, as_json: Json = False) -> None:
    """Inspect the TradingAgents-CN database without changing it.

    For each collection, the output shows where Tiering would store its documents, and which documents are invalid. The
    output estimates how much time and disk space a copy would need.

    Examples:
        tiering adopt survey ../TradingAgents-CN/.env
    """
    from tiering.tradingagents.adoption import estimate_copy, reason_to_stay, report_databases, survey_platform

    began = time.monotonic()
    with _connect(platform) as source, output.progress("reading") as advance:
        source.discover()
        databases = report_databases(source)
        collections, counts = survey_platform(source, advance)
    size_bytes = sum(info.size_bytes for info in collections)
    estimate = estimate_copy(size_bytes, time.monotonic() - began)
    datasets = {count.collection: count.dataset for count in counts}
    rows = [
        (info.name, info.documents, format_bytes(info.size_bytes), datasets.get(info.name, ""),
         reason_to_stay(info.name))
        for info in collections
    ]  # fmt: skip
    headers = ["collection", "documents", "size", "dataset", "why not converted"]
    document = {"collections": collections, "adopted": counts, "estimate": estimate, "databases": databases}
    estimate_rows = [(f"{estimate.seconds / 60:,.0f} min", format_bytes(estimate.size_bytes))]
    estimate_table = output.Table("estimate for a copy", ["time", "disk space in the hot tier"], estimate_rows)
    output.emit(
        document,
        as_json,
        _databases_table(databases),
        output.Table("source database", headers, rows),
        invalid_documents_table(counts),
        estimate_table,
    )


@app.command()
def copy(
    platform: Source = None,
    replaced: Annotated[
        bool,
        typer.Option(
            "--replaced",
            help="Confirm that the source database was replaced on purpose, and copy from the new database.",
        ),
    ] = False,
    live: Annotated[
        str | None,
        typer.Option(
            metavar="<database>",
            help="Name the database that contains the current users of TradingAgents-CN, if Tiering cannot detect it.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Copy the TradingAgents-CN database into Tiering.

    Tiering saves every document unchanged, and converts the historical data into Tiering's own tables and collections.
    If you run the command again, even after a crash, it copies only what is missing or has changed.

    Examples:
        tiering adopt copy ../TradingAgents-CN/.env
    """
    _copy_or_verify(platform, as_json, is_copy=True, is_replaced=replaced, live=live or "")


@app.command()
def follow(
    platform: Source = None,
    once: Annotated[bool, typer.Option("--once", help="Copy the latest changes once, and then exit.")] = False,
    every: Annotated[
        float,
        typer.Option(metavar="<seconds>", min=0, help="Wait this many seconds before checking for changes again."),
    ] = 60,
    as_json: Json = False,
) -> None:
    """Keep copying changes from TradingAgents-CN until you press Ctrl-C.

    Each time it has checked for changes, the command reports what it copied and how many documents TradingAgents-CN
    wrote meanwhile. With --json, the command prints one JSON document each time it has checked for changes. You can
    kill and restart the command at any time.

    Examples:
        tiering adopt follow ../TradingAgents-CN/.env --every 30
    """
    from tiering.tradingagents.adoption import api

    limit_heaps()
    with _connect(platform) as source, open_current_stores() as stores, _stop_on_signal() as stop:
        api.install_targets(stores)
        while True:
            try:
                with output.progress("following") as advance:
                    result = api.follow_once(stores, source, advance)
                output.emit_text(result, as_json, str(result), wrap=True)
            except errors.TransientError as exc:
                if once:
                    raise
                output.note(f"{exc} Retrying in the next round.")
            if once or stop.wait(every):
                break


@contextmanager
def _stop_on_signal() -> Iterator[threading.Event]:
    """Yield an event that the first Ctrl-C or SIGTERM sets. A second signal interrupts immediately."""
    stop = threading.Event()

    def handle(number: int, _frame: object) -> None:
        stop.set()
        signal.signal(number, signal.default_int_handler)
        output.note("Stopping after this round. Press Ctrl-C again to stop now; no data will be lost.")

    old_handlers = {number: signal.signal(number, handle) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield stop
    finally:
        for number, handler in old_handlers.items():
            signal.signal(number, handler)


@app.command()
def verify(platform: Source = None, as_json: Json = False) -> None:
    """Compare the TradingAgents-CN database with Tiering's copy.

    The output lists each collection, with how Tiering keeps it, whether you can query it, and whether it was compared.

    The command checks that the converted units of measurement, times and stock codes are plausible. The exit code is 3
    if rows are missing or different, if a check fails, or if a database that may belong to TradingAgents-CN is not
    being copied.

    Examples:
        tiering adopt verify ../TradingAgents-CN/.env
    """
    if not _copy_or_verify(platform, as_json, is_copy=False):
        raise typer.Exit(output.DIFFERENCES)


@app.command()
def restore(
    platform: Source = None,
    at: Annotated[
        str | None,
        typer.Option(
            metavar="<time>",
            help="Restore the historical data as Tiering had saved it at this time. The restore is not a "
            "preview: changes are real and happen now.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Rebuild the TradingAgents-CN databases in an empty MongoDB.

    The command restores the collections, options, indexes and views as they were last copied, and then verifies them.
    Documents that the gateway moved out of MongoDB are included. The exit code is 3 if documents are missing or an
    index cannot be built.

    Examples:
        tiering adopt restore ../TradingAgents-CN/.env
    """
    from tiering.tradingagents.adoption import api

    limit_heaps()
    kept_at = None if at is None else parse_time_option(at)
    with _connect(platform) as target, open_current_stores() as stores, output.progress("restoring") as advance:
        results = api.restore(stores, target, parse_time_option(None), advance, kept_at)
    rows = [
        (row.namespace, row.kind, row.documents, row.indexes, row.missing, "; ".join(row.problems)) for row in results
    ]
    headers = ["name", "kind", "documents", "indexes", "missing", "problems"]
    is_complete = not any(row.missing or row.problems for row in results)
    output.emit({"collections": results, "complete": is_complete}, as_json, output.Table("restored", headers, rows))
    if not is_complete:
        output.note("The restore is incomplete; see docs/tradingagents/adopting.md#restoring-the-platforms-database.")
        raise typer.Exit(output.DIFFERENCES)


@app.command()
def rederive(
    platform: Source = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Count the wrong rows, without correcting them.")] = False,
    as_json: Json = False,
) -> None:
    """Convert all documents again, and correct the stored data.

    Run this command if an upgrade has corrected a conversion. The command replaces wrong values in every tier, and
    deletes the rows that were stored under a wrong key.

    Examples:
        tiering adopt rederive ../TradingAgents-CN/.env --dry-run
    """
    from tiering.tradingagents.adoption import api
    from tiering.upgrade.adoption.rederive import rederive_rows

    limit_heaps()
    with _connect(platform) as source, open_current_stores() as stores, output.progress("converting") as advance:
        if not dry_run:
            api.install_targets(stores)
        results, deleted = rederive_rows(stores, source, parse_time_option(None), actor(), advance, is_dry=dry_run)
    rows = [(d.dataset, d.row_count, f"tiering undo --delete {d.number}" if d.number else "") for d in deleted]
    deleted_table = output.Table("rows to delete" if dry_run else "deleted rows", ["dataset", "rows", "to undo"], rows)
    output.emit({"datasets": results, "deleted": deleted}, as_json, datasets_table(results), deleted_table)


@app.command()
def switch(platform: Source = None, at: At = None, as_json: Json = False) -> None:
    """Cut over to Tiering: copy the last changes and verify all data.

    The command fails if TradingAgents-CN is still writing to its database. After the cutover, data from
    TradingAgents-CN no longer overwrites data in Tiering.

    Examples:
        tiering adopt switch ../TradingAgents-CN/.env
    """
    from tiering.tradingagents.adoption import api

    limit_heaps()
    now = parse_time_option(at)
    with _connect(platform) as source, open_current_stores() as stores, output.progress("switching") as advance:
        api.install_targets(stores)
        cutover, results = api.switch(stores, source, now, advance)
    tables = [datasets_table(results)] if results else []
    output.emit(
        {"switched_at": cutover.at, "datasets": results},
        as_json,
        *tables,
        output.record_table("", {"cutover": cutover.at}),
    )


@app.command()
def back(platform: Source = None, as_json: Json = False) -> None:
    """Undo the cutover that `tiering adopt switch` made.

    The TradingAgents-CN database becomes the source of truth again. Rows that were written to Tiering since the cutover
    are counted, but they are not copied back.

    Examples:
        tiering adopt back ../TradingAgents-CN/.env
    """
    from tiering.tradingagents.adoption import api

    with _connect(platform) as source, open_current_stores() as stores:
        cutover, new_rows = api.undo_switchover(stores, source)
    rows = output.Table("rows that the platform does not have", ["dataset", "rows since the cutover"], new_rows.items())
    document = {"switched_at": cutover.at, "rows_since": new_rows}
    output.emit(document, as_json, rows, output.record_table("", {"cutover": cutover.at}))


def _connect(platform: str | None) -> closing[PlatformServer]:
    from tiering.settings import load_settings
    from tiering.tradingagents.adoption import platform_at, platform_of

    return closing(platform_at(load_settings().platform_url) if platform is None else platform_of(platform))


def limit_heaps() -> None:
    """Make Arrow use the C allocator with at most two arenas, so that little freed memory is retained.

    Flow runs do the same.
    """
    import pyarrow as pa

    pa.set_memory_pool(pa.system_memory_pool())
    with suppress(AttributeError):  # mallopt is specific to glibc
        ctypes.CDLL(None).mallopt(M_ARENA_MAX, 2)


def _copy_or_verify(
    platform: str | None, as_json: bool, *, is_copy: bool, is_replaced: bool = False, live: str = ""
) -> bool:
    from tiering.tradingagents.adoption import CHOICE_HINT, api, check_adoption, report_coverage, report_databases

    limit_heaps()
    title = "copying" if is_copy else "comparing"
    with _connect(platform) as source, open_current_stores() as stores, output.progress(title) as advance:
        if is_copy:
            api.install_targets(stores)
            results, counts = api.copy(stores, source, advance, is_replaced=is_replaced, live=live)
        else:
            results, counts = api.verify(stores, source, advance)
        findings = [] if is_copy else check_adoption(stores, source, advance)
        databases = report_databases(source)
        coverage = report_coverage(stores, source)
        past_retention = past_retention_after_copy(stores, results)
    rows = [(check.dataset, check.problem, check.count, "; ".join(check.examples)) for check in findings]
    check_tables = [output.Table("failed checks", ["dataset", "problem", "cases", "examples"], rows)] if rows else []
    document = {"datasets": results, "collections": counts} | ({} if is_copy else {"findings": findings})
    output.emit(
        document | {"past_retention": past_retention, "databases": databases, "coverage": coverage},
        as_json,
        _databases_table(databases),
        _coverage_table(coverage),
        datasets_table(results),
        invalid_documents_table(counts),
        *check_tables,
    )
    output.notes(past_retention)
    if question := source.roles.question():
        output.note(f"Undecided: {question}. {CHOICE_HINT}")
    return not findings and not any(result.missing or result.different for result in results)


def past_retention_after_copy(stores: Stores, results: list[ComparisonResult]) -> list[PastRetention]:
    """List the rows that are older than their retention period, in the datasets that a copy has just filled."""
    from tiering.lifecycle import find_past_retention

    names = {compared.dataset for compared in results}
    return find_past_retention(
        stores, (d for d in stores.policies.datasets if d.name in names), parse_time_option(None)
    )


def _databases_table(databases: list[DatabaseReport]) -> output.Table:
    rows = [(report.database, report.role, report.kept, ", ".join(report.leftovers)) for report in databases]
    return output.Table("databases", ["database", "role", "kept", "stale copies"], rows)


def _coverage_table(coverage: list[CollectionCoverage]) -> output.Table:
    rows = [(row.collection, row.kept, row.time, ", ".join(row.tables) or "no", row.is_compared) for row in coverage]
    return output.Table("collections", ["collection", "kept as", "time field", "SQL table", "compared"], rows)


def datasets_table(results: list[ComparisonResult]) -> output.Table:
    """Build an output table with each dataset's numbers of expected, written, missing and different rows."""
    rows = [(result.dataset, result.expected, result.written, result.missing, result.different) for result in results]
    return output.Table("datasets", ["dataset", "expected", "written now", "missing", "different"], rows)


def invalid_documents_table(counts: list[ConversionCounts]) -> output.Table:
    """Build an output table of the invalid TradingAgents-CN documents, and of how each kind was handled."""
    rows = [(count.collection, text, number, "repaired") for count in counts for text, number in count.mended.items()]
    rows += [(count.collection, "duplicate", count.twice, "kept once") for count in counts if count.twice]
    rows += [(count.collection, "of an erased person", count.erased, "not copied") for count in counts if count.erased]
    rows += [(count.collection, "expired here", count.expired, "not copied") for count in counts if count.expired]
    rows += [
        (count.collection, text, number, "set aside") for count in counts for text, number in count.set_aside.items()
    ]
    rows += [
        (count.collection, f"no column for {', '.join(count.omitted)}", max(count.omitted.values()), "fields omitted")
        for count in counts
        if count.omitted
    ]
    return output.Table("invalid documents", ["collection", "problem", "documents", "result"], rows)
