"""The commands `lake`, `compact` and `objects`, which manage the Iceberg tables and Parquet files on S3."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import At, Json, OneDataset, actor, parse_time_option, run_in_foreground
from tiering.cli.jobs import run_as_job
from tiering.context import choose_datasets, open_current_stores
from tiering.model.text import format_bytes, plural

if TYPE_CHECKING:
    from tiering.lifecycle.lake import CatalogChanges
    from tiering.lifecycle.maintenance import CompactionResult
    from tiering.stores.ledger.objects import ObjectRecord
    from tiering.stores.ports import Bucket

lake_app = typer.Typer(
    help="Manage the lake, and let other query engines read it.\n\nSee docs/reference/queries.md#reading-the-lake.",
    no_args_is_help=True,
)
objects_app = typer.Typer(no_args_is_help=True, help="List S3 objects, and restore them from S3 Deep Archive.")

_Catalog = Annotated[
    str, typer.Argument(help="The catalog's name in TIERING_ICEBERG_CATALOGS or in PyIceberg's configuration.")
]
_Namespace = Annotated[str, typer.Option(help="Use this namespace for the tables in the external Iceberg catalog.")]
_Prefix = Annotated[
    str, typer.Option("--prefix", help="Include only the objects whose S3 keys start with this prefix.")
]
_Backups = Annotated[
    bool, typer.Option("--backups", help="Select the backup bucket instead. This works without the database.")
]
_Begin = Annotated[
    str | None,
    typer.Option("--from", metavar="<time>", help="Include only the objects whose time range ends after this time."),
]
_End = Annotated[
    str | None,
    typer.Option("--to", metavar="<time>", help="Include only the objects whose time range starts before this time."),
]


@lake_app.command("init")
def init(
    directory: Annotated[Path, typer.Argument(help="The directory in TIERING_LAKE.")], as_json: Json = False
) -> None:
    """Mark a directory as a lake, to replace a lake that is lost.

    Tiering refuses a directory without this mark, because its disk may not be mounted. For a new installation, `tiering
    install` marks the directory. See docs/reference/servers.md#a-directory.

    Examples:
        tiering lake init /mnt/archive/lake
    """
    from tiering.onboarding import initialize_lake

    document = {"lake": initialize_lake(directory)}
    output.emit(document, as_json, output.record_table("", document))


@lake_app.command("move")
def move(
    target: Annotated[str, typer.Argument(help="The new location, as you would write it in TIERING_LAKE.")],
    as_json: Json = False,
) -> None:
    """Move the lake from a directory to a bucket or directory.

    The command copies and verifies every file, writes the new TIERING_LAKE to `.env`, and updates Tiering's records.
    The target must be empty. The old files stay until you delete them. If the command is interrupted, run it again. See
    docs/reference/servers.md#moving-the-lake.

    Examples:
        tiering lake move s3://company-archive/orders
    """
    from tiering.cli.reconcile import reconciled_tables
    from tiering.config.env_file import save_variables
    from tiering.erasure.api import reapply_erasures
    from tiering.onboarding import require_suitable_stores, used_buckets
    from tiering.recovery import copy_lake, run_reconciliation
    from tiering.settings import ENV_FILE, load_settings, read_variables, with_lake
    from tiering.stores.opening import open_stores

    if target and "://" not in target:
        target = str(Path(target).absolute())
    new_settings = with_lake(load_settings(), target)
    document: dict[str, object] = {"lake": target}
    with open_current_stores() as stores, open_stores(new_settings, stores.policies) as new_stores:
        used_buckets(new_settings, new_stores)  # refuses a target that overlaps the backups or the files
        require_suitable_stores(new_stores, ())
        if stores.lake_bucket != new_stores.lake_bucket:
            with output.progress("copying") as advance:
                document |= asdict(copy_lake(stores, new_stores.objects, actor(), advance))
            save_variables(ENV_FILE, {"TIERING_LAKE": target})
            output.note(f"Delete {stores.lake_bucket} after the move: erasures and expiry no longer reach its files.")
        result = run_reconciliation(new_stores, parse_time_option(None), actor(), reapply_erasures, relocates=True)
    tables = reconciled_tables(result) if result.losses else ()
    output.emit(document | asdict(result), as_json, output.record_table("", document), *tables)
    if read_variables()[1].get("TIERING_LAKE", target) != target:
        output.note("Run `unset TIERING_LAKE`, because the exported value overrides the new one in `.env`.")
    output.note("Give the new TIERING_LAKE to your application and to other machines, and restart what is running.")
    if result.losses:
        raise typer.Exit(output.DIFFERENCES)


@lake_app.command("tables")
def list_tables(as_json: Json = False) -> None:
    """List the Iceberg tables and their current metadata files.

    Query engines such as DuckDB, Polars and Snowflake need the location of the metadata file to open a table.

    Examples:
        tiering lake tables
    """
    with open_current_stores() as stores:
        locations = {name: stores.lake.metadata_location(name) for name in stores.lake.datasets()}
    rows = [{"table": name, "metadata": location} for name, location in locations.items()]
    output.emit({"tables": rows}, as_json, output.Table("", ["table", "metadata"], locations.items()))


@lake_app.command("serve")
def serve(as_json: Json = False) -> None:
    """Run the service through which PostgreSQL reads rows on S3.

    PostgreSQL connects to this service with postgres_fdw. The service is needed if the policy file sets `cold_rows:
    read` for a table, in which case `tiering up` starts the service. The service listens on the address in
    TIERING_LAKE_SERVICE_LISTEN. See docs/reference/queries.md#the-lake-service.

    Examples:
        tiering lake serve
    """
    from tiering.lake_service import LakeService

    document = run_in_foreground(LakeService(output.note))
    output.emit(document, as_json, output.record_table("", document))


@lake_app.command("register")
def register(catalog: _Catalog, namespace: _Namespace = "lake", as_json: Json = False) -> None:
    """Register or refresh the tables in another Iceberg catalog.

    Tiering then refreshes the tables after every change. Configure the catalog in `.env` first, for example with
    TIERING_ICEBERG_CATALOGS=athena.type=glue, so that the workers can reach it too.

    Examples:
        tiering lake register athena
    """
    from tiering.lifecycle.lake import register_lake

    with open_current_stores() as stores:
        changes = register_lake(stores, catalog, namespace)
    _show_catalog_changes(catalog, changes, as_json)


@lake_app.command("unregister")
def unregister(catalog: _Catalog, namespace: _Namespace = "lake", as_json: Json = False) -> None:
    """Remove the tables from another Iceberg catalog.

    The command does not delete any data files, whereas DROP TABLE does in some query engines.

    Examples:
        tiering lake unregister athena
    """
    from tiering.lifecycle.lake import unregister_lake

    with open_current_stores() as stores:
        changes = unregister_lake(stores, catalog, namespace)
    _show_catalog_changes(catalog, changes, as_json)


def _show_catalog_changes(catalog: str, changes: CatalogChanges, as_json: bool) -> None:
    rows = [{"table": name, "result": result} for name, result in changes.outcomes.items()]
    document = {"catalog": catalog, "tables": rows, "failed": [str(problem) for problem in changes.problems]}
    output.emit(document, as_json, output.Table("", ["table", "result"], changes.outcomes.items()))
    output.notes(changes.warnings)
    output.exit_on_problems(changes.problems)


def compact(
    dataset: OneDataset = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be compacted.")] = False,
    as_json: Json = False,
) -> None:
    """Combine small Parquet files on S3 to speed up Iceberg readers.

    The small original files are kept beside the combined file.

    Examples:
        tiering compact --dry-run
        tiering compact --dataset orders
    """
    from tiering.lifecycle.integrity import warn_if_diverged
    from tiering.lifecycle.maintenance import compact_dataset

    results: list[CompactionResult] = []
    with (
        run_as_job("tiering compact", "compact", is_whole=not (dry_run or dataset)) as problems,
        open_current_stores() as stores,
    ):
        if dry_run:
            warn_if_diverged(stores)
        for target in choose_datasets(stores.policies, None, dataset, has_mongo=stores.has_hot_mongo):
            try:
                results += compact_dataset(stores, target, actor(), dry_run=dry_run)
            except errors.TieringError as exc:
                problems.append(exc)
    headers = ["dataset", "from", "to", "files", "rows", "size", "new size"]
    rows = []
    for group in results:
        sizes = map(format_bytes, (group.bytes_before, group.bytes_after))
        days = f"{group.begin:%Y-%m-%d}", f"{group.end:%Y-%m-%d}"
        rows.append((group.dataset, *days, group.files, group.row_count, *sizes))
    document = {"dry_run": dry_run, "joined": results, "failed": [str(problem) for problem in problems]}
    title = "would compact" if dry_run else "compacted"
    output.emit(document, as_json, output.Table(title, headers, rows))
    output.exit_on_problems(problems)


@objects_app.command("list")
def list_objects(
    dataset: OneDataset = None, prefix: _Prefix = "", begin: _Begin = None, end: _End = None, as_json: Json = False
) -> None:
    """List the S3 objects that Tiering has recorded, with storage class.

    Examples:
        tiering objects list --dataset orders --from 2024-01-01T00:00Z
    """
    _show_objects(_find_objects(dataset, prefix, begin, end), as_json, "objects")


@objects_app.command()
def restore(
    dataset: OneDataset = None,
    prefix: _Prefix = "",
    begin: _Begin = None,
    end: _End = None,
    days: Annotated[int, typer.Option("--days", help="Keep the restored objects readable for this many days.")] = 7,
    speed: Annotated[
        str,
        typer.Option(
            "--speed", help="Choose how fast S3 restores: Standard (12 hours) or the cheaper Bulk (48 hours)."
        ),
    ] = "Standard",
    backups: _Backups = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Ask S3 to make objects in Glacier or Deep Archive readable again.

    You must select the objects with --dataset, --prefix or --backups. The command returns immediately, but S3 takes
    hours to restore the objects. To see when they are readable, run `tiering objects status`. See
    docs/runbooks/deep-archive.md.

    Examples:
        tiering objects restore --dataset orders --to 2024-02-01T00:00Z
    """
    from tiering.lifecycle.lake import request_restores, require_selection, restore_unrecorded

    if backups:
        bucket = _open_backup_bucket(has_filter=bool(dataset or begin or end))
        requested = list(restore_unrecorded(bucket, prefix, parse_time_option(at), days, speed))
        _show_objects(requested, as_json, f"restores requested for {plural(len(requested), 'archived object')}")
        return
    require_selection(dataset, prefix)
    records = _find_objects(dataset, prefix, begin, end, lists_buckets=True)
    with open_current_stores() as stores:
        requested = request_restores(stores, records, parse_time_option(at), actor(), days=days, speed=speed)
    _show_objects(requested, as_json, f"restores requested among {plural(len(records), 'object')}")


@objects_app.command()
def status(
    dataset: OneDataset = None, prefix: _Prefix = "", backups: _Backups = False, at: At = None, as_json: Json = False
) -> None:
    """Check the progress of the requested restores from Deep Archive.

    Examples:
        tiering objects status --dataset orders
    """
    from tiering.lifecycle.lake import poll_restores, poll_unrecorded

    if backups:
        archived = list(poll_unrecorded(_open_backup_bucket(has_filter=bool(dataset)), prefix))
        readable_count = sum(record.restore_state == "AVAILABLE" for record in archived)
        _show_objects(archived, as_json, f"{readable_count:,} of {plural(len(archived), 'archived object')} readable")
        return
    with open_current_stores() as stores:
        changes = poll_restores(stores, parse_time_option(at), actor(), dataset=dataset)
    for change in changes:
        output.note(f"{change.record.location}: {change.record.restore_state.value.lower() or 'archived again'}")
    records = [record for record in _find_objects(dataset, prefix, None, None) if record.restore_state.value]
    _show_objects(records, as_json, "restores")


def _open_backup_bucket(*, has_filter: bool) -> Bucket:
    from tiering.settings import load_recovery_settings
    from tiering.stores.objects.backups import open_backup_location
    from tiering.stores.ports import Bucket

    if has_filter:
        raise typer.BadParameter("backups have no datasets or time ranges; use --prefix", param_hint="--backups")
    location = open_backup_location(load_recovery_settings())
    if not isinstance(location, Bucket):
        raise typer.BadParameter("the backups are in a directory, which is always readable", param_hint="--backups")
    return location


def _find_objects(
    dataset: str | None, prefix: str, begin: str | None, end: str | None, *, lists_buckets: bool = False
) -> list[ObjectRecord]:
    from tiering.lifecycle.lake import find_objects, find_restorable
    from tiering.lifecycle.planning import require_dataset

    first = parse_time_option(begin, "--from") if begin else None
    last = parse_time_option(end, "--to") if end else None
    with open_current_stores() as stores:
        target = require_dataset(stores, dataset) if dataset else None
        find = find_restorable if lists_buckets else find_objects
        return find(stores, dataset=target, begin=first, end=last, prefix=prefix)


def _show_objects(records: Sequence[ObjectRecord], as_json: bool, title: str) -> None:
    objects = [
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
    headers = ["object", "dataset", "class", "bytes", "created", "restore", "expected", "until"]
    rows = []
    for fields in objects:
        rows.append([value for key, value in fields.items() if key != "begin"])
    output.emit({"objects": objects}, as_json, output.Table(title, headers, rows, ["dataset", "created"]))
