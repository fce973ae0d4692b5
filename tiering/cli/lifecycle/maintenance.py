"""The commands `install`, `fsck`, `sweep` and `policies`, which set up, check and clean up an installation."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import astuple, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import output, project
from tiering.cli.common import At, DataClassOption, Json, Yes, actor, confirm_future, parse_time_option
from tiering.cli.jobs import run_as_job
from tiering.context import lint_policies, load_policies, open_current_stores
from tiering.model import Form, TimeFormat
from tiering.model.text import format_bytes, plural

if TYPE_CHECKING:
    from tiering.lifecycle import SweepResult

policies_app = typer.Typer(help="Validate the policy file.", no_args_is_help=True)


def install(
    data_class: DataClassOption = None,
    enables_lock: Annotated[
        bool,
        typer.Option(
            "--enable-object-lock",
            help="Enable S3 Object Lock on the existing bucket for moved data. Object Lock cannot be disabled again.",
        ),
    ] = False,
    allowed_publications: Annotated[
        list[str] | None,
        typer.Option(
            "--allow-publication",
            metavar="<name>",
            help="Allow this logical replication publication to include Tiering's own tables.",
        ),
    ] = None,
    rebuilds_keys: Annotated[
        bool,
        typer.Option("--rebuild-keys", help="Read all moved rows again to rebuild the index of their keys."),
    ] = False,
    as_json: Json = False,
    at: At = None,
) -> None:
    """Create the tables and S3 buckets that the policy file needs.

    The command creates the tables in which Tiering records where moved data is. You can safely run the command again at
    any time. It also prepares the key, the location and the server programs for backups.

    If a table in the policy file does not exist, Tiering creates it from the SQL file that its `schema:` key specifies.
    The tables of the built-in policy are created without an SQL file from you. If a table does not exist and has no
    `schema:` file, nothing is created, and the error suggests a CREATE TABLE statement.

    If you have no MongoDB, use --class to install only the groups of tables (data classes) that include no MongoDB
    collection.

    Examples:
        tiering install
        tiering install --class history
    """
    from tiering.onboarding import install_policy, set_up_backups, warn_of_missing_key
    from tiering.settings import load_settings

    now = parse_time_option(at)
    project.settle_policy_file()
    set_up_backups(load_settings(), output.note)
    with open_current_stores() as stores:
        installed = install_policy(
            load_settings(),
            stores,
            now,
            actor(),
            output.note,
            data_class=data_class,
            enables_lock=enables_lock,
            allowed_publications=allowed_publications or (),
            rebuilds_keys=rebuilds_keys,
        )
    warn_of_missing_key(load_settings(), output.note)
    table = output.Table("installed", ["dataset", "columns", "units adopted"], map(astuple, installed))
    output.emit({"installed": installed}, as_json, table)


def fsck(
    deep: Annotated[
        bool,
        typer.Option(
            "--deep",
            help="Check more thoroughly: count the moved rows in the database, and read every data file on S3.",
        ),
    ] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Check that Tiering's records match the stored data.

    The command compares Tiering's ledger (its record of moved data) with PostgreSQL, MongoDB, Iceberg and the S3
    bucket. The command verifies that the audit trail has not been altered. The exit code is 3 if differences are found,
    and 1 if a data store could not be read.

    Examples:
        tiering fsck
        tiering fsck --deep --json
    """
    from tiering.lifecycle import run_fsck
    from tiering.tradingagents.stubs import check_stubs

    now = parse_time_option(at)
    with open_current_stores() as stores, output.progress("checking") as advance:
        report = run_fsck(stores, now, deep=deep, progress=lambda subject, done, total: advance(1, subject, total))
        if report.is_complete:
            report = replace(report, findings=(*report.findings, *check_stubs(stores, now)))
        if deep and report.is_complete:
            from tiering.query import find_reused_keys

            report = replace(report, findings=(*report.findings, *find_reused_keys(stores)))
    rows = [
        {"code": f.code, "subject": f.subject, "finding": f.text, "remedy": f.remedy, "note": f.is_note}
        for f in report.findings
    ]
    counts = f"{plural(report.units, 'unit')}, {plural(report.objects, 'object')} and {plural(report.rows, 'row')}"
    cells = [list(row.values())[:4] for row in rows]
    table = output.Table(f"checked {counts}; findings", ["code", "subject", "finding", "remedy"], cells)
    document = {"clean": report.is_clean, "units": report.units, "objects": report.objects, "rows": report.rows}
    output.emit(document | {"findings": rows, "not_checked": report.not_checked}, as_json, table)
    if not as_json:
        output.note(f"not checked: {'; '.join(report.not_checked)}")
    if not report.is_clean:
        raise typer.Exit(output.DIFFERENCES if report.is_complete else output.FAILED)


def sweep(
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only list what would be deleted.")] = False,
    accept_expiry: Annotated[
        str | None,
        typer.Option(
            "--accept-expiry",
            metavar="<dataset>",
            help="Allow the expired rows of this table or collection to be deleted permanently, although "
            "Tiering flagged their expiry as a possible mistake.",
        ),
    ] = None,
    at: At = None,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Permanently delete the old copies that were kept for undo.

    After a move, Tiering keeps the old copy of the data for a limited time (the undo window). This command deletes the
    old copies of moved data that are no longer kept for undo, and anything that crashed runs left behind. An old copy
    is kept until the new copy exists in every region, and the output says why it is kept.

    If Tiering flagged an expiry as a possible mistake, the expired rows are kept for two weeks regardless of --at,
    unless you pass --accept-expiry. On a terminal, the command asks for confirmation if --at is in the future.

    Examples:
        tiering sweep --dry-run
        tiering sweep
        tiering sweep --accept-expiry orders
    """
    from tiering.lifecycle import accept_expiries, run_sweep
    from tiering.lifecycle.planning import require_dataset

    now = parse_time_option(at)
    if dry_run and accept_expiry is not None:
        raise typer.BadParameter("cannot be combined with --dry-run", param_hint="--accept-expiry")
    with run_as_job("tiering sweep", "sweep", is_whole=not dry_run), open_current_stores() as stores:
        if accept_expiry is not None:
            count = accept_expiries(stores, require_dataset(stores, accept_expiry), actor())
            output.note(f"Accepted the expiry of {plural(count, 'unit')}; they are now kept only as long as usual.")
        confirm_future(
            now, yes or dry_run, "Delete", lambda: _deleted_table(run_sweep(stores, now, "", dry_run=True), True)
        )
        results = run_sweep(stores, now, actor(), dry_run=dry_run)
    output.emit({"now": now, "dry_run": dry_run, "swept": results}, as_json, *sweep_tables(results, dry_run=dry_run))


def sweep_tables(results: Sequence[SweepResult], *, dry_run: bool) -> list[output.Table]:
    """Build the table of the deleted items, and that of the kept ones if there are any."""
    tables = [_deleted_table(results, dry_run)]
    if kept_rows := [(s.store, s.location, s.reason.removeprefix("kept: ")) for s in results if s.is_kept]:
        tables.append(output.Table(f"kept ({len(kept_rows):,})", ["store", "location", "reason"], kept_rows))
    return tables


def _deleted_table(results: Sequence[SweepResult], dry_run: bool) -> output.Table:
    rows = [(s.store, s.location, format_bytes(s.size_bytes), s.reason) for s in results if not s.is_kept]
    title = f"{'would delete' if dry_run else 'deleted'}{f' ({len(rows):,})' if rows else ''}"
    return output.Table(title, ["store", "location", "size", "reason"], rows)


@policies_app.command("lint")
def policies_lint(
    file: Annotated[
        Path | None,
        typer.Argument(dir_okay=False, help="The policy file to validate. The default is the installation's."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Validate a policy file, and show when its data moves and expires.

    The exit code is 2 if the file is invalid, and the error says which key is wrong. The exit code is 3 if the file is
    valid but has a problem, for example if no data could ever move. Warnings do not change the exit code. See
    docs/reference/policies.md.

    Examples:
        tiering policies lint
        tiering policies lint orders.yaml
    """
    from tiering.policy.lint import LintSeverity
    from tiering.settings import configured_policies

    file = file or configured_policies()
    policies = load_policies(file)
    linters = []
    if any(dataset.suite_file for dataset in policies.datasets):
        from tiering.lifecycle.checkpoints import lint_suites  # takes seconds; the shipped suites are valid

        linters.append(lint_suites)
    findings = lint_policies(file, *linters)
    problems = sum(finding.severity is LintSeverity.PROBLEM for finding in findings)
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
    headers = list(rows[0]) if rows else ["dataset"]
    title = f"{file} has {plural(problems, 'problem')}" if problems else f"{file} is valid"
    table = output.Table(title, headers, map(dict.values, rows), ["class", "unit"], keep_empty=True)
    formats = {d.name: str(d.time_format) for d in policies.datasets if d.form is Form.DOCUMENTS}
    document = {"file": file, "version": policies.version, "datasets": rows, "time_formats": formats}
    output.emit(document | {"findings": findings, "problems": problems}, as_json, table)
    for finding in findings:
        output.note(f"{finding.severity}: {finding.key}: {finding.text}. {finding.remedy}")
    if not as_json and (date_only := [name for name, form in formats.items() if form == TimeFormat.DATE]):
        dataset_count = plural(len(date_only), "dataset")
        output.note(
            f"Only BSON dates count as times in {dataset_count} of documents. Where times are numbers "
            "or ISO text, set `time_format`; `tiering doctor` finds such documents."
        )
    if problems:
        raise typer.Exit(output.DIFFERENCES)
