"""`tiering uninstall`: remove the installation from the databases."""

from __future__ import annotations

import sys
from contextlib import closing
from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Json, actor
from tiering.context import open_current_stores

if TYPE_CHECKING:
    from tiering.stores.opening import Stores


def uninstall(
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only check that nothing stands in the way.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation on a terminal.")] = False,
    as_json: Json = False,
) -> None:
    """Remove tiering's schemas and triggers from the databases.

    It refuses while any unit is outside the hot tier; run `tiering untier` first. Your tables and collections stay,
    and so do buckets and backups. The ledger, the audit trail and the trash are deleted. See docs/guides/untier.md.

    Examples:
        tiering uninstall --dry-run
    """
    from tiering.onboarding import uninstall

    with open_current_stores() as stores:
        if not uninstall.is_installed(stores):
            output.emit_text({"removed": False, "obstacles": [], "left": []}, as_json, "Nothing is installed.")
            return
        obstacles = uninstall.find_obstacles(stores)
        if _has_trimmed(stores):
            obstacles.append("Documents may be trimmed. With TIERING_PLATFORM_URL set, run `tiering gateway recall`.")
        if obstacles or dry_run:
            verdict = "Nothing was removed." if obstacles else "Nothing stands in the way."
            output.emit_text({"removed": False, "obstacles": obstacles, "left": []}, as_json, verdict)
            output.exit_on_problems(obstacles)
            return
        if not yes and sys.stdin and sys.stdin.isatty() and sys.stderr.isatty():
            output.note("Delete the ledger, the audit trail and the trash? [y/N]")
            if sys.stdin.readline().strip().lower() not in ("y", "yes"):
                output.exit_on_problems(["Cancelled; nothing was deleted."])
        with output.progress("uninstall"):
            leftovers = uninstall.uninstall(stores, actor())
    output.emit_text(
        {"removed": True, "obstacles": [], "left": leftovers},
        as_json,
        "\n".join(["Uninstalled.", *leftovers]),
        wrap=True,
    )


def _has_trimmed(stores: Stores) -> bool:
    from tiering.settings import load_settings
    from tiering.tradingagents.gateway.status import compare_status
    from tiering.tradingagents.gateway.stores.server import UpstreamServer
    from tiering.tradingagents.originals.stores.ledger import has_trimmed

    if (url := load_settings().platform_url) is None:
        return has_trimmed(stores)
    with closing(UpstreamServer(url, "tiering")) as server:
        status = compare_status(server, stores.warm)
    return bool(status.refused) or any(collection.trimmed or collection.scheduled for collection in status.collections)
