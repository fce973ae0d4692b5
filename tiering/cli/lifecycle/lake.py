"""Commands for the cold tier: `lake`, `compact` and `objects`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.cli import output as out
from tiering.cli.common import At, Json, OneDataset, actor, instant
from tiering.context import opened, select_datasets

if TYPE_CHECKING:
    from tiering.lifecycle.compact import Joined
    from tiering.stores.ledger.objects import ObjectRecord

lake_app = typer.Typer(help="The lake's Iceberg tables, for engines of your own.", no_args_is_help=True)
objects_app = typer.Typer(
    no_args_is_help=True, help="Objects that left STANDARD: where they are; have archived ones restored."
)
_Dataset = Annotated[str | None, typer.Option("--dataset", help="Only this dataset's.")]
_Prefix = Annotated[str, typer.Option("--prefix", help="Only those whose keys begin so.")]
_Begin = Annotated[str | None, typer.Option("--from", help="Only units that end after this, with time zone.")]
_End = Annotated[str | None, typer.Option("--to", help="Only units that begin before this.")]


@lake_app.command("tables")
def list_tables(as_json: Json = False) -> None:
    """List the tables, and where the metadata of each is now: what DuckDB, Polars and Snowflake are given.

    Example: `tiering lake tables`
    """
    with opened() as stores:
        locations = {name: stores.lake.metadata_location(name) for name in stores.lake.datasets()}
    rows = [{"table": name, "metadata": location} for name, location in locations.items()]
    out.emit({"tables": rows}, as_json, out.table_of("", ["table", "metadata"], locations.items()))


@lake_app.command("register")
def register(
    catalog: Annotated[str, typer.Argument(help="As pyiceberg's own settings name it.")],
    namespace: Annotated[str, typer.Option(help="Where the tables are in it.")] = "lake",
    as_json: Json = False,
) -> None:
    """Register the tables in another catalog, or refresh them there. Run it after the day's flows.

    Example: `PYICEBERG_CATALOG__ATHENA__TYPE=glue tiering lake register athena`
    """
    from tiering.stores.lake.registered import register_tables

    with opened() as stores:
        locations = {name: stores.lake.metadata_location(name) for name in stores.lake.datasets()}
        done = register_tables(catalog, namespace, locations)
    rows = [{"table": name, "result": result} for name, result in done.items()]
    out.emit({"catalog": catalog, "tables": rows}, as_json, out.table_of("", ["table", "result"], done.items()))


def compact(
    dataset: OneDataset = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Say what would be joined; nothing is written.")] = False,
    as_json: Json = False,
) -> None:
    """Join small lake files for those who read them through Iceberg. Every unit keeps its own object.

    Examples: `tiering compact --dry-run` · `tiering compact --dataset social_posts`
    """
    from tiering.lifecycle import compact as ops

    joined: list[Joined] = []
    problems: list[errors.TieringError] = []
    with opened() as stores:
        for target in select_datasets(stores.policies, dataset):
            try:
                joined += ops.compact(stores, target, actor(), dry_run=dry_run)
            except errors.TieringError as exc:
                problems.append(exc)
    heads = ["dataset", "from", "to", "files", "rows", "before", "after"]
    rows = [
        (
            group.dataset,
            f"{group.begin:%Y-%m-%d}",
            f"{group.end:%Y-%m-%d}",
            group.files,
            group.row_count,
            *map(out.bytes_shown, (group.bytes_before, group.bytes_after)),
        )
        for group in joined
    ]
    document = {"dry_run": dry_run, "joined": joined, "failed": [str(problem) for problem in problems]}
    title = "would be joined" if dry_run else "joined"
    out.emit(document, as_json, out.table_of(title, heads, rows))
    for problem in problems:
        out.note(str(problem))
    if problems:
        raise typer.Exit(out.FAILED)


@objects_app.command("list")
def list_objects(
    dataset: _Dataset = None, prefix: _Prefix = "", begin: _Begin = None, end: _End = None, as_json: Json = False
) -> None:
    """List the objects that are in a colder class, as the ledger knows them.

    Example: `tiering objects list --dataset chart_images --from 2024-01-01T00:00Z`
    """
    _show(_find_objects(dataset, prefix, begin, end), as_json, "objects")


@objects_app.command()
def restore(
    dataset: _Dataset = None,
    prefix: _Prefix = "",
    begin: _Begin = None,
    end: _End = None,
    days: Annotated[int, typer.Option("--days", help="How long they shall be readable.")] = 7,
    speed: Annotated[str, typer.Option("--speed", help="Standard (12 hours) or Bulk (48, cheapest).")] = "Standard",
    at: At = None,
    as_json: Json = False,
) -> None:
    """Ask for the restore of objects in deep archive; nothing waits, `status` tells when they can be read.

    Example: `tiering objects restore --dataset chart_images --from 2024-01-01T00:00Z --to 2024-02-01T00:00Z`
    """
    from tiering.lifecycle import deep_archive as ops

    if not dataset and not prefix:
        hint = "Give --dataset or --prefix: a restore is paid for by the gigabyte."
        raise errors.PermanentError("request restore", "everything", "nothing was named", hint)
    records = _find_objects(dataset, prefix, begin, end)
    with opened() as stores:
        asked = ops.request(stores, records, instant(at), actor(), days=days, speed=speed)
    _show(asked, as_json, f"{len(records)} objects looked at, {len(asked)} in deep archive and asked for")


@objects_app.command()
def status(dataset: _Dataset = None, prefix: _Prefix = "", at: At = None, as_json: Json = False) -> None:
    """Look at the restores under way once, and list all that were asked for.

    Example: `tiering objects status --dataset chart_images --json`
    """
    from tiering.lifecycle import deep_archive as ops

    with opened() as stores:
        changes = ops.poll(stores, instant(at), actor(), dataset=dataset)
    for change in changes:
        out.note(f"{change.record.location}: {change.record.restore_state.value.lower() or 'archived again'}")
    records = [record for record in _find_objects(dataset, prefix, None, None) if record.restore_state.value]
    _show(records, as_json, "restores")


def _find_objects(dataset: str | None, prefix: str, begin: str | None, end: str | None) -> list[ObjectRecord]:
    from tiering.lifecycle import deep_archive as ops
    from tiering.lifecycle import moves as lifecycle

    first, last = (instant(text) if text else None for text in (begin, end))
    with opened() as stores:
        chosen = lifecycle.dataset_named(stores, dataset) if dataset else None
        return ops.find(stores, dataset=chosen, begin=first, end=last, prefix=prefix)


def _show(records: Sequence[ObjectRecord], as_json: bool, title: str) -> None:
    heads = ["object", "dataset", "class", "bytes", "created", "restore", "ready about", "until"]
    rows = [
        (
            record.location,
            record.dataset,
            record.storage_class,
            record.size,
            record.created_at,
            record.restore_state.value,
            record.ready_at or "",
            record.until or "",
        )
        for record in records
    ]
    document = {
        "objects": [
            {
                "location": record.location,
                "dataset": record.dataset,
                "begin": record.begin,
                "storage_class": record.storage_class,
                "size_bytes": record.size,
                "created_at": record.created_at,
                "restore_state": record.restore_state.value,
                "ready_about": record.ready_at,
                "until": record.until,
            }
            for record in records
        ]
    }
    out.emit(document, as_json, out.table_of(title, heads, rows))
