"""The `tiering gateway` commands, which move old documents out of MongoDB and run a proxy that brings them back."""

from __future__ import annotations

from dataclasses import astuple
from typing import Annotated

import typer

from tiering.cli import output
from tiering.cli.common import At, Json, parse_time_option, run_in_foreground
from tiering.model.text import plural

app = typer.Typer()
Collections = Annotated[
    list[str] | None,
    typer.Argument(
        help="The collections to process, each written as DATABASE.COLLECTION. The default is all collections."
    ),
]


@app.callback(invoke_without_command=True)
def serve(
    context: typer.Context,
    listen: Annotated[
        str,
        typer.Option(help="Listen on this HOST:PORT. The default is TIERING_GATEWAY_LISTEN, or else 127.0.0.1:27018."),
    ] = "",
    as_json: Json = False,
) -> None:
    """Run a MongoDB proxy that brings old documents back on demand.

    Tiering can remove ("trim") old documents from the MongoDB of TradingAgents-CN. The gateway copies moved documents
    back into MongoDB when the application asks for them.

    Without a subcommand, this command runs the gateway in front of the MongoDB at TIERING_PLATFORM_URL. `tiering up`
    starts a gateway if TIERING_GATEWAY_LISTEN is set. See docs/tradingagents/gateway.md.

    Examples:
        tiering gateway
    """
    if context.invoked_subcommand is None:
        from tiering.tradingagents.gateway import Gateway

        document = run_in_foreground(Gateway(output.note, listen))
        output.emit(document, as_json, output.record_table("", document))


@app.command()
def trim(
    collections: Collections = None,
    at: At = None,
    unprotected: Annotated[
        bool,
        typer.Option(
            "--unprotected",
            help="Move documents even if no backup protects them yet. Use this option only for a trial, "
            "because a restore of PostgreSQL could lose documents that were moved without a backup.",
        ),
    ] = False,
    as_json: Json = False,
) -> None:
    """Move old documents out of MongoDB, now and then every day.

    The section `hot_windows` of the policy file sets how long documents stay in MongoDB. Connect your application to
    the gateway first, because clients that connect directly to MongoDB do not see moved documents. A document is
    removed only when Tiering's copy of it is in a verified backup, and is older than the point-in-time recovery window.

    Examples:
        tiering gateway trim
        tiering gateway trim tradingagents.stock_daily_quotes
    """
    from tiering.context import open_current_stores
    from tiering.settings import load_settings
    from tiering.tradingagents.gateway import BYPASS_HINT, api

    now = parse_time_option(at)
    if unprotected:
        output.note(
            "The documents that this trim removes may be in no backup. They are lost if PostgreSQL is lost "
            "before its next backup, or is restored to a time before Tiering copied them. To end the trial, "
            "run `tiering gateway recall`."
        )
    with open_current_stores() as stores, output.progress("trimming") as advance:
        results = api.trim(stores, load_settings(), collections or (), now, advance, is_unprotected=unprotected)
    table = output.Table("", ["collection", "trimmed", "postponed"], [astuple(row)[:3] for row in results])
    output.emit({"collections": results}, as_json, table)
    for row in (row for row in results if row.unprotected):
        output.note(f"{row.collection} keeps {plural(row.unprotected, 'document')} for now: {row.waits_for}.")
    for row in (row for row in results if row.bypassing):
        hosts = ", ".join(row.bypassing)
        output.note(f"{row.collection} waits: the application at {hosts} bypasses the gateway. {BYPASS_HINT}")
    output.exit_on_problems([f"{row.collection} cannot be trimmed: {row.problem}." for row in results if row.problem])


@app.command()
def recall(
    collections: Collections = None,
    accept_loss: Annotated[
        bool,
        typer.Option(
            "--accept-loss",
            help="Continue without the documents that cannot be found in any tier or that violate a unique index.",
        ),
    ] = False,
    as_json: Json = False,
) -> None:
    """Copy all moved documents back into MongoDB, and stop moving them.

    When all moved documents are back in MongoDB, you can remove the gateway. The command works whether or not a gateway
    is running.

    Examples:
        tiering gateway recall
    """
    from tiering.context import open_current_stores
    from tiering.settings import load_settings
    from tiering.tradingagents.gateway import api

    with open_current_stores() as stores, output.progress("recalling") as advance:
        results = api.recall_all(stores, load_settings(), collections or (), advance, may_lose=accept_loss)
    table = output.Table("", ["collection", "recalled", "given up"], [astuple(row) for row in results])
    output.emit({"collections": results}, as_json, table)


@app.command()
def rebuild(
    collections: Collections = None,
    dumped_at: Annotated[
        str | None,
        typer.Option(
            metavar="<time>",
            help="Give the time at which the restored dump was started. This option is needed only if the "
            "dump lacks the collection `tiering_trimmed`.",
        ),
    ] = None,
    complete: Annotated[
        bool,
        typer.Option(
            "--complete",
            help="Confirm that the restored dump contains every document, for example because it was taken through "
            "the gateway.",
        ),
    ] = False,
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Continue without the documents that cannot be found in any tier.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Rebuild the gateway's records of which documents were moved.

    Run this command after you restore MongoDB from a dump, or if the gateway's records of moved documents were lost.
    The command changes only the collections that `tiering gateway status` shows as refused. The command works whether
    or not a gateway is running.

    Examples:
        tiering gateway rebuild
    """
    from tiering.context import open_current_stores
    from tiering.settings import load_settings
    from tiering.tradingagents.gateway import RebuildOptions, api

    if complete and dumped_at is not None:
        raise typer.BadParameter("these options cannot be combined", param_hint="--dumped-at and --complete")
    at = None if dumped_at is None else parse_time_option(dumped_at, "--dumped-at")
    options = RebuildOptions(at, complete, accept_loss)
    now = parse_time_option(None)
    with open_current_stores() as stores, output.progress("rebuilding") as advance:
        results = api.rebuild(stores, load_settings(), collections or (), options, now, advance)
    headers = ["collection", "trimmed", "in MongoDB", "erased", "given up"]
    output.emit({"collections": results}, as_json, output.Table("rebuilt", headers, [astuple(row) for row in results]))


@app.command()
def status(as_json: Json = False) -> None:
    """Show whether the gateway runs, and how many documents were moved.

    The exit code is 3 if documents were moved and no gateway is running, if the application bypasses the gateway, or if
    a collection does not match the gateway's records.

    Examples:
        tiering gateway status
    """
    from tiering.settings import load_settings
    from tiering.tradingagents.gateway import BYPASS_HINT, read_gateway_status
    from tiering.tradingagents.stubs import REBUILD_HINT

    state = read_gateway_status(load_settings())
    gateway = output.record_table(
        "gateway", {"running": state.running, "connections": state.connections, **state.counts}
    )
    headers = ["collection", "in MongoDB", "trimmed", "recalled", "trimmed daily"]
    output.emit(
        state, as_json, gateway, output.Table("documents", headers, [astuple(row) for row in state.collections])
    )
    if state.direct_clients:
        output.note(
            f"Clients at {', '.join(state.direct_clients)} bypass the gateway, and do not see trimmed documents."
        )
    if state.bypassing:
        output.note(f"Trims wait for the application at {', '.join(state.bypassing)}. {BYPASS_HINT}")
    if state.unreachable:
        output.note(
            f"No gateway is running to recall {plural(state.unreachable, 'document')}. Start `tiering gateway`."
        )
    for name, cause in state.refused.items():
        output.note(f"{name} is refused: {cause}. {REBUILD_HINT}")
    if state.unreachable or state.refused or state.bypassing:
        raise typer.Exit(output.DIFFERENCES)
