"""Commands that show the stored results of checkpoints: `results list` and `results show`."""

from __future__ import annotations

from typing import Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Json, OneDataset, parse_unit
from tiering.context import open_current_stores, select_datasets

results_app = typer.Typer(help="List and print the validation results of checkpoints.", no_args_is_help=True)


@results_app.command("list")
def list_results(
    dataset: OneDataset = None,
    failed: Annotated[bool, typer.Option("--failed", help="List only failed checkpoints.")] = False,
    limit: Annotated[int, typer.Option(min=1, max=1_000_000, help="List at most this many.")] = 50,
    as_json: Json = False,
) -> None:
    """List validation results: quarantined units, then the newest.

    Examples:
        tiering results list
        tiering results list --dataset market_bars --failed
    """
    from tiering.lifecycle import integrity
    from tiering.lifecycle.integrity import NO_DATA_DOCS_LINK, data_docs_url, describe_result
    from tiering.settings import load_settings

    with open_current_stores() as stores:
        select_datasets(stores.policies, dataset)
        records = integrity.list_results(stores.warm, dataset, only_failed=failed, limit=limit)
    settings = load_settings()
    headers = ["unit", "transition", "outcome", "expectations", "failures", "checked at"]
    rows = [(r.unit, r.transition, r.outcome, r.expectations, r.failures, r.checked_at) for r in records]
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
    unit: Annotated[str, typer.Argument(help="A unit, such as market_bars/2024-01-05.")],
    transition: Annotated[
        str | None, typer.Option(help="hot-to-warm, merge or warm-to-cold. Default: the newest result.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Print a unit's validation result in Great Expectations' JSON.

    The result includes sample rows, unless they were erased or your role may not read them.

    Examples:
        tiering results show market_bars/2024-01-05
    """
    from tiering.lifecycle.integrity import read_result, to_text

    with open_current_stores() as stores:
        result = read_result(stores.warm, parse_unit(stores, unit).name, transition)
    output.emit_text(result.validation, as_json, to_text(result.validation))
    if result.samples in ("removed", "withheld"):
        output.note(f"Sample rows and observed values were {result.samples} (docs/guides/checkpoints.md).")
