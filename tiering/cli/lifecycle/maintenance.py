"""Commands that set up, check and clean up the stores: `install`, `fsck`, `sweep` and `policies`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import output as out
from tiering.cli.common import At, Class, Json, actor, instant
from tiering.context import opened, select_datasets

if TYPE_CHECKING:
    pass

policies_app = typer.Typer(help="The policy file.", no_args_is_help=True)
DEFAULT_POLICIES = Path("deployments/policies.yaml")


def install(data_class: Class = None, as_json: Json = False, at: At = None) -> None:
    """Create schemas, ledger, application tables, and what every moving dataset needs around its own. Idempotent.

    Examples: `tiering install` · `tiering install --class market_data` where there is no MongoDB
    """
    import tiering.sql
    from tiering.lifecycle import install as ops
    from tiering.stores.postgres.connection import execute

    now = instant(at)
    with opened() as stores:
        ops.install_schemas(stores, tiering.sql.read("rooms"), tiering.sql.read("ledger"))
        with stores.hot.transaction("install", "application tables") as connection:
            execute(connection, tiering.sql.read_tables())
        rows = []
        for dataset in select_datasets(stores.policies, data_class=data_class):
            columns = ops.install_dataset(stores, dataset)
            adopted = ops.prepare_units(stores, dataset, now)
            rows.append({"dataset": dataset.name, "columns": len(columns), "units_adopted": len(adopted)})
    out.emit({"installed": rows}, as_json, out.table_of("installed", list(rows[0]), [r.values() for r in rows]))  # type: ignore[misc]


def fsck(
    deep: Annotated[
        bool, typer.Option("--deep", help="Also count all warm rows, and read every byte and row of the lake.")
    ] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Check ledger, PostgreSQL, Iceberg and bucket against each other; exit code 3 when they differ.

    Examples: `tiering fsck` · `tiering fsck --deep --json`
    """
    from tiering.lifecycle import fsck as ops

    now = instant(at)
    with opened() as stores, out.progress("checking") as advance:
        checked = ops.fsck(stores, now, deep=deep, progress=lambda subject, done, total: advance(1, subject, total))
    rows = [
        {"code": f.code, "subject": f.subject, "finding": f.text, "remedy": f.remedy, "note": f.is_note}
        for f in checked.findings
    ]
    table = out.table_of(
        f"{checked.units} units, {checked.objects} objects, {checked.rows} rows counted or read again",
        ["code", "subject", "finding", "remedy"],
        [list(row.values())[:4] for row in rows] or [("none", "", "the stores agree", "")],
    )
    document = {"clean": checked.is_clean, "units": checked.units, "objects": checked.objects, "rows": checked.rows}
    out.emit(document | {"findings": rows}, as_json, table)
    if not checked.is_clean:
        raise typer.Exit(out.DIFFERENCES)


def sweep(
    dry_run: Annotated[bool, typer.Option("--dry-run", help="List what would be destroyed.")] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Destroy superseded copies whose undo window is over, and what crashed runs left behind.

    Examples: `tiering sweep --dry-run` · `tiering sweep`
    """
    from tiering.lifecycle import sweep as ops

    now = instant(at)
    with opened() as stores:
        swept = ops.sweep(stores, now, actor(), dry_run=dry_run)
    rows = [(s.store, s.location, out.bytes_shown(s.size_bytes), s.reason) for s in swept]
    title = f"{'would be destroyed' if dry_run else 'destroyed'}: {len(rows)}"
    document = {"now": now, "dry_run": dry_run, "swept": swept}
    out.emit(document, as_json, out.table_of(title, ["store", "location", "size", "why"], rows))


@policies_app.command("lint")
def policies_lint(
    file: Annotated[Path, typer.Argument(dir_okay=False)] = DEFAULT_POLICIES,
    as_json: Json = False,
) -> None:
    """Check a policy file and show the ages in force; exit code 2 names file, key and rule that is broken.

    Example: `tiering policies lint deployments/policies.yaml`
    """
    from tiering.context import load_policies
    from tiering.settings import find_policies

    file = find_policies() if file == DEFAULT_POLICIES else file
    policies = load_policies(file)
    rows = [
        {
            "dataset": d.name,
            "class": d.policy.name,
            "unit": str(d.unit),
            "hot_to_warm": d.policy.hot_to_warm and str(d.policy.hot_to_warm),
            "compression": d.policy.compression and str(d.policy.compression),
            "warm_to_cold": d.policy.warm_to_cold and str(d.policy.warm_to_cold),
            "retention": d.policy.retention and str(d.policy.retention),
            "state": d.state,
        }
        for d in policies.datasets
    ]
    table = out.table_of(f"{file}: in order", list(rows[0]) if rows else ["dataset"], [list(r.values()) for r in rows])
    out.emit({"file": file, "version": policies.version, "datasets": rows}, as_json, table)
