"""`tiering gateway`: keep only a hot window in an application's MongoDB."""

from __future__ import annotations

from dataclasses import astuple
from typing import Annotated

import typer

from tiering.cli import output
from tiering.cli.common import At, Json, parse_time_option, run_in_foreground
from tiering.model.text import plural

app = typer.Typer()
Collections = Annotated[list[str] | None, typer.Argument(help="Each as DATABASE.COLLECTION. Default: all.")]


@app.callback(invoke_without_command=True)
def serve(
    context: typer.Context,
    listen: Annotated[str, typer.Option(help="HOST:PORT. Default: TIERING_GATEWAY_LISTEN or 127.0.0.1:27018.")] = "",
    as_json: Json = False,
) -> None:
    """Proxy a MongoDB, and recall trimmed documents on demand.

    Without a subcommand, runs the gateway in front of TIERING_PLATFORM_URL. `tiering up` starts one if
    TIERING_GATEWAY_LISTEN is set. See docs/tradingagents/gateway.md.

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
        bool, typer.Option("--unprotected", help="For a trial: also trim what a restore of PostgreSQL could lose.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Trim documents older than the hot window, now and daily.

    Connect the application to the gateway first: a client of the server itself does not see trimmed documents.
    A document stays until its original is in a verified backup, and older than the PITR window.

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
            "What this trim removes may be in no backup. It is lost if PostgreSQL is lost before its next backup, "
            "or is restored to a time before the originals were saved. `tiering gateway recall` ends the trial."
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
        bool, typer.Option("--accept-loss", help="Give up documents that are in no tier or violate a unique index.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Bring back all trimmed documents, and stop trimming.

    Once all collections are back, the gateway can be removed. Works with or without a running gateway.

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
        str | None, typer.Option(metavar="<time>", help="For a dump without markers: when it began.")
    ] = None,
    complete: Annotated[bool, typer.Option("--complete", help="For a dump without markers: it lacks nothing.")] = False,
    accept_loss: Annotated[bool, typer.Option("--accept-loss", help="Give up documents that are in no tier.")] = False,
    as_json: Json = False,
) -> None:
    """Rebuild the stubs after a restore of a dump, or their loss.

    Changes only the collections that `status` shows as refused. Works with or without a running gateway.

    Examples:
        tiering gateway rebuild
    """
    from tiering.context import open_current_stores
    from tiering.settings import load_settings
    from tiering.tradingagents.gateway import RebuildOptions, api

    if complete and dumped_at is not None:
        raise typer.BadParameter("give only one of them", param_hint="--dumped-at and --complete")
    at = None if dumped_at is None else parse_time_option(dumped_at, "--dumped-at")
    options = RebuildOptions(at, complete, accept_loss)
    now = parse_time_option(None)
    with open_current_stores() as stores, output.progress("rebuilding") as advance:
        results = api.rebuild(stores, load_settings(), collections or (), options, now, advance)
    headers = ["collection", "trimmed", "in MongoDB", "erased", "given up"]
    output.emit({"collections": results}, as_json, output.Table("rebuilt", headers, [astuple(row) for row in results]))


@app.command()
def status(as_json: Json = False) -> None:
    """Show the gateway and its trimmed collections.

    Exits with 3 if documents are trimmed and no gateway is running, if the application bypasses the gateway, or if a
    collection and its stubs differ.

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
