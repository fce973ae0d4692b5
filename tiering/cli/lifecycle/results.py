"""The commands `tiering results list` and `show`, which print the stored results of data quality checks."""

from __future__ import annotations

from typing import Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Json, OneDataset, parse_unit
from tiering.cli.lifecycle.transitions import SHOWN_TRANSITIONS, shown_name
from tiering.context import open_current_stores, select_datasets

results_app = typer.Typer(help="Show the results of the data quality checks of moves.", no_args_is_help=True)


@results_app.command("list")
def list_results(
    dataset: OneDataset = None,
    failed: Annotated[bool, typer.Option("--failed", help="List only the checks that failed.")] = False,
    limit: Annotated[int, typer.Option(min=1, max=1_000_000, help="List at most this many results.")] = 50,
    as_json: Json = False,
) -> None:
    """List the results of data quality checks.

    Results for quarantined data come first, followed by the newest results.

    Examples:
        tiering results list
        tiering results list --dataset orders --failed
    """
    from tiering.lifecycle import integrity
    from tiering.lifecycle.integrity import NO_DATA_DOCS_LINK, data_docs_url, describe_result
    from tiering.settings import load_settings

    with open_current_stores() as stores:
        select_datasets(stores.policies, dataset)
        records = integrity.list_results(stores.warm, dataset, only_failed=failed, limit=limit)
    settings = load_settings()
    headers = ["unit", "transition", "outcome", "expectations", "failures", "checked at"]
    rows = [(r.unit, shown_name(r.transition), r.outcome, r.expectations, r.failures, r.checked_at) for r in records]
    index = data_docs_url(settings)
    document = {
        "results": [describe_result(settings, record) for record in records],
        "data_docs": index,
    }
    output.emit(document, as_json, output.Table("validation results", headers, rows, ["expectations", "checked at"]))
    if records and not as_json:
        output.note(f"Data Docs: {index}" if index else NO_DATA_DOCS_LINK)


@results_app.command("show")
def show_result(
    unit: Annotated[str, typer.Argument(help="The time range that was checked, such as orders/2024-01-01.")],
    transition: Annotated[
        str | None,
        typer.Option(
            help="Show the result for this kind of move: hot-to-warm, merge or to-cold. The default is the "
            "newest result."
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Print one data quality result as Great Expectations JSON.

    The result includes sample rows, unless they were erased or your database role may not read them.

    Examples:
        tiering results show orders/2024-01-01
    """
    from tiering.lifecycle.integrity import read_result, to_text

    if transition in SHOWN_TRANSITIONS:
        transition = SHOWN_TRANSITIONS[transition].value
    with open_current_stores() as stores:
        result = read_result(stores.warm, parse_unit(stores, unit).name, transition)
    output.emit_text(result.validation, as_json, to_text(result.validation))
    if result.samples in ("removed", "withheld"):
        page = "docs/reference/tables.md#data-quality-checks"
        output.note(f"Sample rows and observed values were {result.samples} ({page}).")
