"""`tiering init`: inspect existing databases and draft a policy."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated
from zoneinfo import available_timezones

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import Json, PreviewAt, is_option_given, parse_time_option
from tiering.context import load_policies
from tiering.model.policy_files import OWN_POLICIES
from tiering.model.text import abbreviate, plural
from tiering.policy.spans import parse_span

if TYPE_CHECKING:
    from tiering.cli.init_report import DraftReport
    from tiering.onboarding import ExistingPolicy
    from tiering.onboarding.plan import DraftRequest

DEFAULT_AGE = "1y"


def init(
    context: typer.Context,
    names: Annotated[
        list[str] | None, typer.Argument(help="Inspect only these tables and collections, even if they are small.")
    ] = None,
    older_than: Annotated[
        str | None,
        typer.Option(
            "--older-than",
            metavar="<age>",
            help=f"Move the rows that are this old, such as 90d or 6mo. The default is {DEFAULT_AGE}, or with --add-to "
            "the age of the data class.",
        ),
    ] = None,
    megabytes_min: Annotated[
        float, typer.Option("--min-mb", min=0, help="Ignore tables that are smaller than this many MB.")
    ] = 10,
    zone: Annotated[
        str, typer.Option("--zone", help="Assume this time zone for timestamps that are stored without a zone.")
    ] = "UTC",
    time_columns: Annotated[
        list[str] | None,
        typer.Option(
            "--time-column",
            metavar="<[table=]column>",
            help="Use this column to determine the age of a row. Repeat the option for each table.",
        ),
    ] = None,
    children: Annotated[
        list[str] | None,
        typer.Option(
            "--child", metavar="<table>", help="Move this table's rows with their parent rows, even if they are newer."
        ),
    ] = None,
    acknowledged: Annotated[
        list[str] | None,
        typer.Option("--acknowledge", metavar="<name>", help="Accept this obstacle, such as a trigger, in the draft."),
    ] = None,
    file: Annotated[
        Path, typer.Option("--out", dir_okay=False, help="Write the drafted policy to this file.")
    ] = OWN_POLICIES,
    force: Annotated[
        bool,
        typer.Option("--force", help="Replace the file, unless that drops or redefines a dataset with moved rows."),
    ] = False,
    add_to: Annotated[
        Path | None, typer.Option("--add-to", dir_okay=False, help="Add the named tables to this policy file.")
    ] = None,
    data_class: Annotated[
        str | None,
        typer.Option(
            "--class",
            metavar="<class>",
            help="With --add-to, add the tables to this data class (a group of tables with the same rules). "
            "This option is needed if the policy file has several classes.",
        ),
    ] = None,
    with_backups: Annotated[
        bool, typer.Option("--backups", help="Also draft backups, and a weekly drill that restores them.")
    ] = False,
    at: PreviewAt = None,
    as_json: Json = False,
) -> None:
    """Inspect your database, and draft a policy file for it.

    The command prints which rows will move, and anything that prevents a move or needs your decision. The comments in
    the file and --json have the details. Without names, the command inspects all large tables and collections.

    The command reads only the database's catalog and a sample of rows, and does not change the database. It needs
    only TIERING_HOT_PG_URL or TIERING_HOT_MONGO_URL. Without them, it offers DATABASE_URL or asks on a terminal, and
    saves the answer in .env. See docs/handbook/first-table.md.

    With --older-than or --add-to, the named tables are added to an existing policy file, and the rest of that file is
    kept. With --older-than alone, a table that is already in the file is drafted again, unless it has moved rows.
    The exit code is 3 if a named table cannot be drafted, or if nothing can.

    Examples:
        tiering init orders --older-than 90d
        tiering init --older-than 1y
        tiering init orders --older-than 90d --backups
        tiering init --backups
        tiering init public.orders --older-than 6mo --time-column placed_at
        tiering init orders --add-to policies.yaml
    """
    from tiering.cli.database_urls import find_database_urls
    from tiering.cli.init_report import DraftReport
    from tiering.onboarding import ExistingPolicy, inspect_databases
    from tiering.onboarding.plan import DraftRequest, MoveAge
    from tiering.settings import BUILT_IN_POLICIES, LEDGER_HINT

    now = parse_time_option(at)
    age = MoveAge(parse_span(DEFAULT_AGE if older_than is None else older_than))
    if zone not in available_timezones() - {"localtime"}:
        raise typer.BadParameter("write an IANA name, such as UTC or Asia/Shanghai", param_hint="--zone")
    if with_backups and not (names or force or older_than) and (add_to or file).exists():
        _add_backups(add_to or file, as_json)
        return
    existing = None
    if add_to:
        _check_addition(context, names)
        existing = ExistingPolicy(add_to, data_class, age.span if older_than else None)
    elif data_class is not None:
        raise typer.BadParameter("this option needs --add-to", param_hint="--class")
    elif file.exists() and not force:
        if not (names and older_than):
            raise _file_exists_error(file, names)
        existing = ExistingPolicy(file, None, age.span)
    if existing:
        age = existing.age
    elif not force:
        _refuse_to_replace_built_in_policy(file)
    time_names = _parse_time_columns(time_columns or [], names or [])
    request = DraftRequest(
        age, names or (), int(megabytes_min * 1e6), zone, time_names, children or (), acknowledged or ()
    )
    postgres, mongo = find_database_urls()
    with output.progress("inspect") as advance:
        datasets = existing.policies.datasets if existing else ()
        may_redraft = existing.may_redraft if existing and not add_to else None
        candidates = inspect_databases(postgres, mongo, request, lambda *args: advance(1, *args), datasets, may_redraft)
    if existing and not add_to and not candidates:
        cause = f"{file} has that already{', and it has moved rows' if existing.kept_names else ''}"
        raise errors.BadArgument("draft", ", ".join(request.names), cause, "To change its rules, edit the file.")
    if existing:
        _add_datasets(existing, DraftReport(candidates, age, now, existing.policies.prices), with_backups, as_json)
        return
    prices = load_policies(BUILT_IN_POLICIES).prices
    _write_draft(file, DraftReport(candidates, age, now, prices), request, with_backups, as_json)
    if not postgres and any(candidate.is_ready for candidate in candidates):
        output.note(LEDGER_HINT)


def _add_backups(file: Path, as_json: bool) -> None:
    """Add the backups to a policy file, and name the next step. With `as_json`, that is the command's whole result."""
    from tiering.cli.project import HOT_URL
    from tiering.onboarding import add_backups
    from tiering.settings import load_url

    names = add_backups(file, load_url(HOT_URL))
    output.note(f"Added {' and '.join(names)} to {file}." if names else f"{file} has a backup_strategy already.")
    output.note(_describe_next_step(file, "tiering grants"))
    output.emit({"file": str(file), "added": names}, as_json)


def _check_addition(context: typer.Context, names: list[str] | None) -> None:
    if not names:  # or the tables that the owner has removed from the draft would return
        raise typer.BadParameter("name the tables or collections to add", param_hint="--add-to")
    if any(is_option_given(context, name) for name in ("file", "force")):
        raise typer.BadParameter("cannot be combined with --out or --force", param_hint="--add-to")
    if is_option_given(context, "older_than") and is_option_given(context, "data_class"):
        raise typer.BadParameter("cannot be combined with --class, which has its own age", param_hint="--older-than")


def _file_exists_error(file: Path, names: list[str] | None) -> errors.BadArgument:
    command = shlex.join(["tiering", "init", *(names or ["TABLE"]), "--add-to", str(file)])
    hint = f"To add to it, run `{command}`. Or choose another file with --out, or replace it with --force."
    return errors.BadArgument("write", str(file), "the file already exists", hint)


def _refuse_to_replace_built_in_policy(file: Path) -> None:
    """Raise BadArgument if a new `policies.yaml` would take the place of the built-in policy, which is in use."""
    from tiering.cli import project
    from tiering.settings import configured_policies, is_built_in_policy

    current_file = configured_policies()
    if file.resolve() != OWN_POLICIES.resolve() or project.has_variable(project.POLICIES):
        return
    if not (project.has_variable(project.HOT_URL) and is_built_in_policy(current_file)):
        return
    try:
        installed = project.read_installed_datasets() or {}
    except errors.TieringError:
        return  # the inspection reports a server that does not answer
    if any(dataset.name in installed for dataset in load_policies(current_file).datasets):
        cause = "that file would replace the built-in policy, whose datasets are installed in your database"
        hint = (
            f"To add a table, copy {current_file} to {file}, and use --add-to and --class. To draft another file, name "
            "it with --out."
        )
        raise errors.BadArgument("write", str(file), cause, hint)


def _write_draft(file: Path, report: DraftReport, request: DraftRequest, with_backups: bool, as_json: bool) -> None:
    from tiering.onboarding import require_moved_datasets_kept
    from tiering.onboarding.plan import draft_policy

    dataset_count = sum(len(candidate.family) for candidate in report.candidates if candidate.is_ready)
    is_written = dataset_count > 0
    if is_written:
        if file.exists():
            require_moved_datasets_kept(file, report.candidates)
        _write_policy(file, draft_policy(report.candidates, report.age, report.now, report.prices))
        output.note(f"Wrote {file} with {plural(dataset_count, 'dataset')}.")
    else:
        output.note(f"Nothing can be moved yet, so {file} was not written.")
    if as_json:
        output.emit(report.build_document(str(file) if is_written else None), as_json)
    elif report.candidates:
        report.print_summary(with_sizes=not request.names)
    if not report.candidates:
        size = f"{request.size_bytes_min / 1e6:g} MB"
        output.note(f"No table or collection has {size} or more. Pass a table's name, or lower --min-mb.")
    elif not dataset_count:
        output.note("Remove the obstacles, and run the command again.")
    elif with_backups:
        _add_backups(file, as_json=False)
    else:
        output.note(_describe_next_step(file))
    if not (is_written and _has_all_named(report, request)):
        raise typer.Exit(output.DIFFERENCES)


def _has_all_named(report: DraftReport, request: DraftRequest) -> bool:
    return not request.names or all(candidate.is_ready for candidate in report.candidates)


def _add_datasets(existing: ExistingPolicy, report: DraftReport, with_backups: bool, as_json: bool) -> None:
    file = existing.policies.file
    added = existing.add(report.candidates)
    if added:
        count_text = plural(len(added), "dataset")
        verb = "Wrote" if any(map(existing.policies.dataset, added)) else "Added"
        output.note(f"{verb} {count_text} of the class {existing.class_name} to {file}: {abbreviate(added)}.")
    elif not report.candidates:
        output.note(f"{file} has all of them already.")
    if existing.kept_names:
        output.note(f"Not drafted again, because rows have moved: {abbreviate(existing.kept_names)}.")
    if as_json:
        output.emit(report.build_document(file) | {"added": added}, as_json)
    else:
        report.print_summary(with_sizes=False)
    if with_backups:
        _add_backups(Path(file), as_json=False)
    elif added:
        output.note(_describe_next_step(Path(file)))
    if blocked := ", ".join(candidate.name for candidate in report.candidates if not candidate.is_ready):
        output.exit_on_problems([f"Not added: {blocked}. Remove the obstacles, and run it again."], output.DIFFERENCES)


def _describe_next_step(file: Path, command: str = "tiering run") -> str:
    from tiering.settings import configured_policies

    if file.resolve() == configured_policies().resolve():
        return f"Next: `{command}`"
    return f"Next: `export TIERING_POLICIES={shlex.quote(str(file))}`, and then `{command}`"


def _parse_time_columns(values: list[str], names: list[str]) -> dict[str, str]:
    """Parse the --time-column values into a map from table to column.

    A value without `TABLE=` applies to every table in `names` that has no value of its own.
    """
    columns: dict[str, str] = {}
    for value in values:
        table, _, column = value.rpartition("=")
        if not column or not (table or names) or table in columns:
            raise typer.BadParameter("write TABLE=COLUMN, once for each table", param_hint="--time-column")
        columns[table] = column
    default_column = columns.pop("", None)
    return dict.fromkeys(names, default_column) | columns if default_column else columns


def _write_policy(file: Path, text: str) -> None:
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text, encoding="utf-8")
    except OSError as exc:
        raise errors.BadArgument("write", str(file), exc.strerror or "failed", "Name another file with --out.") from exc
