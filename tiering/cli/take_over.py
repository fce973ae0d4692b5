"""The command `take-over`."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import Json, actor
from tiering.context import open_current_stores


def take_over(
    confirm: Annotated[str, typer.Option(help="The phrase that the command prints without this option.")] = "",
    as_json: Json = False,
) -> None:
    """Make a copy of the database the owner of its stores.

    A copy may only read the buckets and MongoDB. This declares that it replaces the original, which can then no longer
    write to any store listed. Without --confirm, it only shows what it would do. `recover`, `rebuild` and `failover`
    take over by themselves. See docs/guides/copies.md.

    Examples:
        tiering take-over
    """
    from tiering.stores.owner import take_over

    with open_current_stores() as stores:
        plan = take_over.plan_take_over(stores.ownership)
        mirrors = {region: bucket.location("") for region, bucket in stores.open_regions().items()}
        is_confirmed = bool(plan.reason and confirm)
        if is_confirmed and confirm != plan.phrase:
            hint = "Run it without --confirm, and read what it would do."
            raise errors.BadArgument("take over", "the stores", "the phrase is not that of this take-over", hint)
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
        output.note("After a take-over, the owner so far cannot write to these stores, and can lose its cold rows.")
        output.note(f"If that is intended, pass this phrase to --confirm: {plan.phrase}")
    else:
        output.note(f"The database {plan.database} owns these stores already.")
