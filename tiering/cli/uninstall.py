"""The command `tiering uninstall`, which removes Tiering's schemas and triggers from the databases."""

from __future__ import annotations

from typing import Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Json, actor, confirm_deletion, is_interactive
from tiering.context import open_current_stores


def uninstall(
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Check whether Tiering can be uninstalled, without removing anything.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation on a terminal.")] = False,
    as_json: Json = False,
) -> None:
    """Remove Tiering's schemas and triggers from your databases.

    All moved rows must be back in your own tables, so run `tiering untier DATASET` first. Your tables, collections,
    buckets and backups are kept. Tiering's record of moves, its audit trail and the old copies that it kept for undo
    are deleted. See docs/reference/changes.md#bringing-rows-back.

    Examples:
        tiering uninstall --dry-run
    """
    from tiering.onboarding import find_uninstall_obstacles, is_installed, run_uninstall
    from tiering.settings import load_settings
    from tiering.tradingagents.gateway import may_have_trimmed_documents

    with open_current_stores() as stores:
        if not is_installed(stores):
            output.emit_text({"removed": False, "obstacles": [], "left": []}, as_json, "Nothing is installed.")
            return
        obstacles = find_uninstall_obstacles(stores)
        if may_have_trimmed_documents(load_settings(), stores):
            obstacles.append(
                "Documents may still be trimmed from MongoDB. To bring them back, set TIERING_PLATFORM_URL and "
                "run `tiering gateway recall`."
            )
        if obstacles or dry_run:
            verdict = "Nothing was removed." if obstacles else "Nothing stands in the way."
            output.emit_text({"removed": False, "obstacles": obstacles, "left": []}, as_json, verdict)
            output.exit_on_problems(obstacles)
            return
        if not yes and is_interactive():
            confirm_deletion("Delete Tiering's record of moves, its audit trail and the old copies kept for undo?")
        with output.progress("uninstall"):
            leftovers = run_uninstall(stores, actor())
    output.emit_text(
        {"removed": True, "obstacles": [], "left": leftovers},
        as_json,
        "\n".join(["Uninstalled.", *leftovers]),
        wrap=True,
    )
