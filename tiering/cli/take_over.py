"""The command `tiering take-over`, which lets a copy of the PostgreSQL database replace the original.

Afterwards, Tiering may write to the S3 buckets and MongoDB only when it runs against the copy.
"""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import Json, actor
from tiering.context import open_current_stores


def take_over(
    confirm: Annotated[
        str,
        typer.Option(
            help="Confirm the take-over by repeating the phrase that the command prints when you run it without this "
            "option."
        ),
    ] = "",
    as_json: Json = False,
) -> None:
    """Declare that this database copy replaces the original.

    When Tiering runs on a copy of your database, it may only read the S3 buckets and MongoDB. After a take-over,
    Tiering may write to the S3 buckets and MongoDB when it runs on the database copy, and no longer when it runs on the
    original. Without --confirm, the command only shows what it would do. You do not need this command after `recover`,
    `rebuild` or `failover`. See docs/reference/backups.md#staging-copies.

    Examples:
        tiering take-over
    """
    from tiering.stores.owner import take_over

    with open_current_stores() as stores:
        plan = take_over.plan_take_over(stores.ownership)
        mirrors = {region: bucket.location("") for region, bucket in stores.open_regions().items()}
        is_confirmed = bool(plan.reason and confirm)
        if is_confirmed and confirm != plan.phrase:
            hint = "To see what would happen and get the correct phrase, run the command without --confirm."
            raise errors.BadArgument("take over", "the stores", "the confirmation phrase does not match", hint)
        if is_confirmed:
            plan = take_over.take_over(stores.ownership, actor())
    rows = [(store.name, store.location, store.owner, "yes" if store.is_shared else "no") for store in plan.stores]
    rows += [(f"mirror in {region}", location, "", "") for region, location in mirrors.items()]
    table = output.Table("stores", ["store", "address", "owner so far", "used at this address"], rows)
    output.emit({"taken_over": is_confirmed, **asdict(plan), "mirrors": mirrors}, as_json, table)
    if is_confirmed:
        output.note(f"The database {plan.database} now owns these stores. Run `tiering reconcile`.")
    elif plan.reason:
        output.note(f"Nothing was changed: {plan.reason}.")
        output.note("After a take-over, the previous owner cannot write to these stores, and can lose its cold rows.")
        output.note(f"If that is intended, pass this phrase to --confirm: {plan.phrase}")
    else:
        output.note(f"The database {plan.database} owns these stores already.")
