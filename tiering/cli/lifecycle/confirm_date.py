"""The command `tiering confirm-date`, which lets expiry continue after a long pause or a jump of the clock."""

from __future__ import annotations

from datetime import date
from typing import Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Json, actor
from tiering.context import open_current_stores
from tiering.model.text import format_time


def confirm_date(
    today: Annotated[str, typer.Argument(help="Today's date as YYYY-MM-DD. Do not take it from the server's clock.")],
    as_json: Json = False,
) -> None:
    """Confirm today's date, so that expiry continues.

    With calendar ages, Tiering holds back expiry if the clock has advanced by more than 35 days since the last run,
    because the clock may be wrong. This command compares your date with the clock of PostgreSQL. If they agree, the
    next run expires the rows that are due.

    Examples:
        tiering confirm-date 2027-06-30
    """
    from tiering import lifecycle

    try:
        day = date.fromisoformat(today)
    except ValueError:
        raise typer.BadParameter(f"{today!r} is not a date such as 2027-06-30", param_hint="TODAY") from None
    with open_current_stores() as stores:
        confirmed_at = lifecycle.confirm_date(stores, day, actor())
    output.emit({"confirmed_at": confirmed_at}, as_json)
    output.note(f"The time {format_time(confirmed_at)} is confirmed. The next run expires the rows that are due.")
