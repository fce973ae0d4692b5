"""The command `seed`, which generates sample data and removes it again."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import output
from tiering.cli.common import At, DataClassOption, Json, actor, is_interactive, is_option_given, parse_time_option
from tiering.context import open_current_stores, select_datasets
from tiering.model import Dataset

if TYPE_CHECKING:
    from tiering.stores.opening import Stores


def seed(
    context: typer.Context,
    symbols: Annotated[
        int, typer.Option(min=1, help="Generate data for this many stock symbols, and for the same number of users.")
    ] = 20,
    days: Annotated[
        int,
        typer.Option(
            min=1,
            help="Generate this many days of data for each storage tier, and as many days of expired data. "
            "For a table that is moved by week or month, the number counts weeks or months.",
        ),
    ] = 5,
    rows: Annotated[
        int | None,
        typer.Option(
            min=1, help="Generate at least this many rows of one-minute prices. This option overrides --days."
        ),
    ] = None,
    number: Annotated[
        int, typer.Option("--seed", help="Use this random seed. The same seed generates the same rows.")
    ] = 1,
    data_class: DataClassOption = None,
    remove: Annotated[
        bool,
        typer.Option("--remove", help="Remove the sample data that this command generated earlier, from every tier."),
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation on a terminal.")] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Generate sample trading data for all tiers, or remove it.

    The sample rows have different ages, so that some are due to move to each tier and some are due to expire. Time
    ranges that already contain rows are skipped. On a terminal, the command asks for confirmation if the tables already
    contain data.

    Only the tables and collections of the built-in TradingAgents-CN policy are filled. A table that uses S3 Object Lock
    is filled only if you select its data class with --class. See docs/tradingagents/classes.md#sample-data.

    Examples:
        tiering seed
        tiering seed --symbols 500 --rows 2000000 --seed 42
        tiering seed --remove
    """
    from tiering.tradingagents.seed import api

    if remove and any(is_option_given(context, name) for name in ("symbols", "days", "rows", "number")):
        raise typer.BadParameter(
            "this option removes the samples of all earlier runs, and only --class can limit it", param_hint="--remove"
        )
    now = parse_time_option(at)
    with open_current_stores() as stores:
        if data_class:
            select_datasets(stores.policies, data_class=data_class)
        if remove:
            _remove_samples(stores, now, data_class, as_json)
            return
        datasets, locked_datasets = api.choose_datasets(stores, data_class)
        _warn_and_confirm(stores, datasets, asks=not yes and is_interactive())
        with output.progress("seeding") as advance:
            scale = api.SeedScale(symbols, days, rows, number)
            results = api.seed(stores, now, scale, lambda dataset, count: advance(count, dataset), data_class)
    tiered_names = {dataset.name for dataset in datasets if dataset.is_tiered}
    document = {
        "at": now,
        "seeded": [result for result in results if result.dataset in tiered_names],
        "state_tables": {result.dataset: result.rows for result in results if result.dataset not in tiered_names},
        "left_out": [dataset.name for dataset in locked_datasets],
    }
    cells = [(result.dataset, result.units, result.units_left_alone, result.rows) for result in results]
    output.emit(document, as_json, output.Table("seeded", ["dataset", "units", "units skipped", "rows"], cells))
    output.notes(
        f"{dataset.name} is left out, because S3 Object Lock would prevent the removal of its samples."
        for dataset in locked_datasets
    )
    output.note("`tiering seed --remove` removes the samples again.")


def _warn_and_confirm(stores: Stores, datasets: Sequence[Dataset], *, asks: bool) -> None:
    from tiering.lifecycle.planning import with_age_rule
    from tiering.tradingagents.seed import api

    warnings = [
        f"Once samples of {dataset.name} reach the lake, nobody can delete them until their retention ends."
        for dataset in datasets
        if dataset.lock
    ]
    if asks and (names := api.list_filled_datasets(stores)):
        warnings.append(f"There is data in {', '.join(names)}. Queries will mix it with the samples.")
        if not all(with_age_rule(stores, dataset).ages_by_calendar for dataset in datasets):
            warnings.append("Ages count from the newest row, so samples can make your rows move or expire sooner.")
    output.notes(warnings)
    if asks and warnings:
        output.note(f"Write samples to {', '.join(dataset.name for dataset in datasets)}? [y/N]")
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            output.exit_on_problems(["Cancelled; nothing was written."])


def _remove_samples(stores: Stores, now: datetime, data_class: str | None, as_json: bool) -> None:
    from tiering.tradingagents.seed import remove_samples

    with output.progress("removing samples") as advance:
        removals = remove_samples(stores, now, actor(), lambda dataset, count: advance(count, dataset), data_class)
    cells = [(removal.dataset, "failed" if removal.problem else removal.rows) for removal in removals]
    output.emit({"at": now, "removed": removals}, as_json, output.Table("removed", ["dataset", "rows"], cells))
    output.note("Sample rows that you have changed are kept. The cleanup (`tiering sweep`) deletes expired samples.")
    output.exit_on_problems([removal.problem for removal in removals if removal.problem])
