"""Commands that add rows: `load` reads files, `seed` generates test data."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

import tiering.sql
from tiering import errors
from tiering.cli import output as out
from tiering.cli.common import At, Class, Json, instant
from tiering.cli.ingest.adopt import datasets_shown, flaws_shown, share_heaps
from tiering.context import opened, select_datasets

if TYPE_CHECKING:
    from tiering.ingest.files.api import Ready

Words = list[str] | None
FILES_SHOWN = 20
UNITS_USUAL = 300


def load(
    context: typer.Context,
    file: Annotated[
        list[str],
        typer.Argument(help="Files, folders or patterns: CSV, Excel, JSON Lines, Parquet, packed or not."),
    ],
    dataset: Annotated[str, typer.Option("--dataset", help="Where to; daily bars: index_bars.")] = "market_bars",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show how files are understood; write nothing.")] = False,
    constants: Annotated[Words, typer.Option("--set", help="COLUMN=VALUE for what the file does not have.")] = None,
    maps: Annotated[
        Words, typer.Option("--map", help="FILE_COLUMN=COLUMN; with *100 behind it a value counts for a hundred.")
    ] = None,
    ignored: Annotated[Words, typer.Option("--ignore", help="A column of the file to leave out.")] = None,
    source_kind: Annotated[
        str,
        typer.Option("--source-kind", help="Whose files these are, where columns do not tell: tushare."),
    ] = "",
    zone: Annotated[
        str,
        typer.Option(help="Zone of times that name none, like UTC+8; where it is not given, market CN has Beijing's."),
    ] = "UTC",
    date_order: Annotated[str, typer.Option("--date-order", help="Of 01/02/2024: dmy, mdy or ymd.")] = "",
    decimal: Annotated[str, typer.Option("--decimal", help="Decimal sign: point or comma.")] = "",
    encoding: Annotated[str, typer.Option("--encoding", help="Of text that does not tell its own: cp1252, big5.")] = "",
    is_rounded: Annotated[
        bool, typer.Option("--round", help="Round numbers with more digits than their column; else they are refused.")
    ] = False,
    on_conflict: Annotated[
        str, typer.Option(help="Another row of a key is in the hot tier: refuse the file, skip the row, or replace.")
    ] = "refuse",
    as_json: Json = False,
) -> None:
    """Load bars from files as people save them: each file all or nothing, every digit as written.

    A file says by itself what it is, and known sources by their columns. What can be read in two ways is refused, with
    the option that decides. JSON that TradingAgents-CN exported has datasets of its own: news, reports, users.

    Examples: `tiering load bars.csv` · `tiering load 'aapl*.csv' --set symbol=AAPL --set market=US --dry-run` ·
    `tiering load export_20261221.json`
    """
    from tiering.ingest.files import api as ops
    from tiering.ingest.files.formats import codec_named, find_files
    from tiering.ingest.files.plan.columns import Wishes
    from tiering.ingest.files.plan.values import spelling_given
    from tiering.ingest.files.plan.zones import zone_given
    from tiering.ingest.platform.detect import collections_in

    share_heaps()
    is_zone_given, is_dataset_given = (_is_given(context, name) for name in ("zone", "dataset"))
    if on_conflict not in ops.CONFLICTS:
        raise typer.BadParameter(f"one of {', '.join(ops.CONFLICTS)}", param_hint="--on-conflict")
    paths, others = find_files(file)
    if others:
        out.note(f"left out, as no table by their names: {_few([path.name for path in others])}")
    wanted = dataset if is_dataset_given else ""
    if documents := collections_in(paths, wanted, source_kind):
        if constants or maps or ignored:
            raise typer.BadParameter(
                "for tables, not for documents of the platform", param_hint="--set, --map, --ignore"
            )
        _load_documents(documents, wanted, on_conflict, dry_run=dry_run, as_json=as_json)
        return
    wishes = Wishes(_pairs(constants, "--set"), _pairs(maps, "--map"), ignored or (), source_kind)
    spelling = spelling_given(decimal, date_order, zone_given(zone) if is_zone_given else None, is_rounded)
    codec = codec_named(encoding)
    with opened() as stores:
        select_datasets(stores.policies, dataset)
        target = ops.target_of(stores, dataset)
        with out.progress("reading") as advance:
            ready = ops.prepare_all(paths, target, wishes, spelling, encoding=codec, progress=advance)
        every = [table for tables in ready for table in tables]
        _tell(every)
        if dry_run:
            _show(dataset, every, as_json)
            return
        if (units := ops.count_units(stores, every)) > UNITS_USUAL and dataset != "index_bars":
            out.note(f"rows of {units:,} units, each a partition of {dataset}: daily bars load faster into index_bars")
        total = ops.Loaded(dataset)
        files: list[dict[str, Any]] = []
        with out.progress("loading", sum(table.judged.rows for table in every)) as advance:
            for path, tables in zip(paths, ready, strict=True):
                try:
                    loaded = ops.load(
                        stores, tables, on_conflict, partial(advance, text=path.name), partial(advance, 0)
                    )
                except errors.TieringError:
                    if files:
                        done = f"{len(files)} of {len(paths)} files were loaded before this one"
                        out.note(f"{done}. Load all of them again: rows that are there already are left alone.")
                    raise
                total += loaded
                files.append({"file": str(path)} | out.plain(loaded) | {"held": _held(tables)})
    fields = out.plain(total)
    out.emit(fields | {"files": files}, as_json, out.table_of("loaded", list(fields), [list(fields.values())]))


def _is_given(context: typer.Context, name: str) -> bool:
    source = context.get_parameter_source(name)
    return source is not None and source.name != "DEFAULT"


def _load_documents(files: dict[Path, str], dataset: str, on_conflict: str, *, dry_run: bool, as_json: bool) -> None:
    """Load what TradingAgents-CN exported, and show what became of it."""
    from tiering.ingest.platform import exports
    from tiering.ingest.platform.plan.routes import BECOMES, DATASETS
    from tiering.ingest.platform.reading import survey
    from tiering.ingest.platform.ready import make_ready

    with (
        opened() as stores,
        out.progress("loading") as advance,
        exports.read_documents(stores, files, dataset, advance) as exported,
    ):
        if exported.left_out and not dataset:
            listed = [f"{name} ({count:,})" for name, count in exported.left_out.items()]
            out.note(f"collections left out: {_few(listed)}; `tiering adopt survey` says why")
        if dry_run:
            _, counts = survey(exported, advance)
            rows = [(one.collection, one.documents, one.dataset, one.usable) for one in counts]
            shown = out.table_of("what is there", ["collection", "documents", "becomes", "usable"], rows)
            out.emit({"dry_run": True, "collections": counts}, as_json, shown, flaws_shown(counts))
            return
        there = {BECOMES[one.name] for one in exported.collections()}
        make_ready(stores, tiering.sql.read_all(), [name for name in DATASETS if name in there])
        found, counts = exports.load(stores, exported, on_conflict, advance)
    out.emit({"datasets": found, "collections": counts}, as_json, datasets_shown(found), flaws_shown(counts))


def _pairs(texts: Words, option: str) -> dict[str, str]:
    pairs = [text.partition("=") if option == "--set" else text.rpartition("=") for text in texts or []]
    if bad := [text for text, (name, equals, _) in zip(texts or [], pairs, strict=True) if not (name and equals)]:
        form = "COLUMN=VALUE" if option == "--set" else "FILE_COLUMN=COLUMN"
        raise typer.BadParameter(f"{bad[0]!r} is not {form}", param_hint=option)
    return {name: value for name, _, value in pairs}


def _few(names: Sequence[str]) -> str:
    more = f" and {len(names) - FILES_SHOWN} more" if len(names) > FILES_SHOWN else ""
    return ", ".join(names[:FILES_SHOWN]) + more


def _tell(tables: Sequence[Ready]) -> None:
    """Say what a person may not expect, once for all files that it is true of."""
    said: dict[str, list[str]] = {}
    for table in tables:
        found = table.found
        left_out = found.matched.left_out
        remarks = [f"columns left out: {_few(left_out)}"] if left_out else []
        remarks += [f"sheets without a table left out: {_few(found.sheet.notes)}"] if found.sheet.notes else []
        remarks += [f"{column}: {read}" for column, read in found.told.items()]
        remarks += [_warning(rule) for rule in _held([table])]
        for remark in remarks:
            said.setdefault(remark, []).append(found.sheet.name)
    for remark, names in list(said.items())[:FILES_SHOWN]:
        out.note(f"{_few(names)}: {remark}")
    if len(said) > FILES_SHOWN:
        out.note(f"and {len(said) - FILES_SHOWN} more remarks; --dry-run --json has all.")


def _held(tables: Sequence[Ready]) -> list[dict[str, Any]]:
    """List the rules that a checkpoint would hold units by."""
    return [
        {"file": table.found.sheet.name, "rule": rule, "rows": count, "lines": lines}
        for table in tables
        for rule, (count, lines) in table.judged.held.items()
    ]


def _warning(rule: dict[str, Any]) -> str:
    lines = ", ".join(map(str, rule["lines"])) + (" …" if rule["rows"] > len(rule["lines"]) else "")
    return (
        f"{rule['rows']:,} rows break the rule «{rule['rule']}» (lines {lines}): a checkpoint will quarantine the "
        "units that they are in. Correct them, or release these units later with a reason."
    )


def _show(dataset: str, tables: Sequence[Ready], as_json: bool) -> None:
    """Show what was understood: where each column is taken from, and the first rows."""
    documents: list[dict[str, Any]] = []
    drawn: list[out.Table] = []
    for table in tables:
        found, judged = table.found, table.judged
        columns = found.told_columns()
        documents.append(
            {
                "file": found.sheet.name,
                "format": found.sheet.told,
                "rows": judged.rows,
                "columns": [{"column": name, "from": taken, "read_as": read} for name, taken, read in columns],
                "left_out": found.matched.left_out,
                "first_rows": judged.preview,
                "held": _held([table]),
            }
        )
        if len(documents) > FILES_SHOWN:
            continue
        title = f"{found.sheet.name}: {found.sheet.told}, {judged.rows:,} rows"
        drawn.append(out.table_of(title, ["column", "taken from", "read as"], columns))
        if judged.preview:
            heads = [name.replace("line_number", "line") for name in judged.preview[0]]
            drawn.append(out.table_of("", heads, [[_shown(cell) for cell in row.values()] for row in judged.preview]))
    out.emit({"dataset": dataset, "dry_run": True, "files": documents}, as_json, *drawn)
    if len(documents) > FILES_SHOWN:
        out.note(f"{FILES_SHOWN} of {len(documents)} tables shown; --json shows all.")


def _shown(cell: Any) -> str:
    return "" if cell is None else str(cell)


def seed(
    symbols: Annotated[int, typer.Option(min=1, help="Symbols per day; users are as many.")] = 20,
    days: Annotated[int, typer.Option(min=1, help="Days, or units, per age range (hot, warm, cold, expired).")] = 5,
    rows: Annotated[int | None, typer.Option(min=1, help="At least so many minute bars; instead of --days.")] = None,
    number: Annotated[int, typer.Option("--seed", help="The same seed makes the same rows.")] = 1,
    data_class: Class = None,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Make deterministic history in the age ranges of all tiers. Units that have rows are left alone.

    Examples: `tiering seed` · `tiering seed --symbols 500 --rows 2000000 --seed 42`
    """
    from tiering.ingest.seed import api as ops

    now = instant(at)
    with opened() as stores, out.progress("seeding") as advance:
        scale = ops.Scale(symbols, days, rows, number)
        if data_class:
            select_datasets(stores.policies, data_class=data_class)
        seeded = ops.seed(stores, now, scale, lambda dataset, count: advance(count, dataset), data_class)
    heads = ["dataset", "units", "units left alone", "rows"]
    table = out.table_of("seeded", heads, [(s.dataset, s.units, s.units_left_alone, s.rows) for s in seeded])
    out.emit({"at": now, "seeded": seeded}, as_json, table)
