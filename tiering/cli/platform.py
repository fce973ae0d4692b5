"""`tiering up`, `down`, `status` and `demo`: the whole platform in this directory; `make up` and its kin run them."""

from __future__ import annotations

import importlib
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tiering import errors
from tiering.cli import output as out
from tiering.cli.common import Json
from tiering.cli.embedded import DEFAULT_DIRECTORY, Directory, show_progress
from tiering.cli.embedded import status as stack_status
from tiering.launch import PROJECT

if TYPE_CHECKING:
    from tiering.embedded.stack import Report

SPACE_BYTES, FULL_BYTES = 3_000_000_000, 50_000_000


def _ours(name: str) -> Any:
    """Import a module of `deployments`: ours, also where the directory has packages of the same names."""
    from tiering.launch import prefer_our_packages

    prefer_our_packages()
    return importlib.import_module(f"deployments.{name}")


def _start_compiling(stack: Any, report: Report) -> Any:
    """Compile what would else be compiled by the first flow runs, each for itself; `make` does it at installation."""
    from tiering.embedded.processes import Command, inherited_environment, spawn
    from tiering.launch import command_of

    if any(Path(__file__).parents[1].glob("stores/vault/__pycache__/*.nbi")):
        return None
    report("kernels", "compiling functions for this CPU, once per installation")
    log = stack.directory / "logs" / "kernels.log"
    return spawn(Command("kernels", command_of("tiering.kernels"), log, inherited_environment()))


@contextmanager
def _all_or_nothing(directory: Path, report: Report) -> Iterator[Any]:
    """Yield the module that brings everything up; where the body fails or is interrupted, stop what it started."""
    interrupts = _ours("interrupts")
    interrupts.take_charge()
    bringup = _ours("bringup")
    try:
        yield bringup
    except BaseException as exc:
        interrupts.ignore_interrupts()
        is_full = directory.exists() and shutil.disk_usage(directory).free < FULL_BYTES
        if directory.exists():
            with suppress(errors.TieringError, OSError, ValueError):  # e.g. no room to note that a server is stopped
                bringup.undo(directory, report)
        interrupts.end_children()
        if is_full and isinstance(exc, Exception):  # whatever fell first, and could not even log why
            hint = f"Free {SPACE_BYTES / 1e9:.0f} GB, or work on another disk."
            raise errors.StoreFull("start servers in", str(directory.resolve()), "the disk is full", hint) from exc
        raise


def up(directory: Directory = DEFAULT_DIRECTORY, as_json: Json = False) -> None:
    """Start everything: databases, Prefect with its UI, worker, deployments. Writes `.env`; again at any time.

    A service whose TIERING_*_URL is set in the environment is yours: it is neither started nor written.
    """
    with show_progress() as report, _all_or_nothing(directory, report) as bringup:
        stack = bringup.Stack(directory)
        compiling = _start_compiling(stack, report)
        timings = bringup.up(directory, Path.cwd(), report)
        if compiling:
            log = stack.directory / "logs" / "kernels.log"
            bringup.wait_ready("kernels", compiling, log, lambda: not bringup.is_running(compiling))
    out.note(bringup.next_steps(directory, "make down" if Path.cwd() == Path(PROJECT).resolve() else "tiering down"))
    if as_json:
        pages = {"ui": bringup.ui_url(directory), "monitor": bringup.monitor_url(directory)}
        out.emit({**pages, "directory": directory.resolve(), "seconds": timings}, as_json)


def down(directory: Directory = DEFAULT_DIRECTORY, as_json: Json = False) -> None:
    """Stop what `tiering up` started; data stays."""
    with show_progress() as report:
        _ours("bringup").down(directory, report)
    if as_json:
        out.emit({"stopped": directory.resolve()}, as_json)


def status(directory: Directory = DEFAULT_DIRECTORY, as_json: Json = False) -> None:
    """Show every process of `tiering up`. For a check, with exit code 1 when one is down: `tiering stack status`."""
    with suppress(typer.Exit):
        stack_status(directory, as_json)


secrets_app = typer.Typer(help="List the passwords and keys of what `tiering up` runs, without values; change them.")


@secrets_app.callback(invoke_without_command=True)
def list_secrets(context: typer.Context, directory: Directory = DEFAULT_DIRECTORY, as_json: Json = False) -> None:
    """List the passwords and keys of what `tiering up` runs, without their values; `change` changes them.

    Example: `tiering secrets --json`
    """
    if context.invoked_subcommand is None:
        bringup, state = _ours("bringup"), _state(directory)
        rows = [
            {"name": name, "variables": variables, "owner": "you" if _is_given(name) else "the stack"}
            | {"changed_at": state.changed_at(name), "is_unfinished": state.former_secret(name) is not None}
            for name, variables in bringup.SECRETS.items()
        ]
        shown = [(row["name"], ", ".join(row["variables"]), row["owner"], row["changed_at"] or "never") for row in rows]
        out.emit(
            {"secrets": rows}, as_json, out.table_of("", ["secret", "stands in .env as", "set by", "changed"], shown)
        )


@secrets_app.command("change")
def change_secrets(
    names: Annotated[list[str] | None, typer.Argument(help="As `tiering secrets` lists them.")] = None,
    every: Annotated[bool, typer.Option("--all", help="All that the stack has drawn itself.")] = False,
    directory: Directory = DEFAULT_DIRECTORY,
    as_json: Json = False,
) -> None:
    """Draw new ones while everything runs, and write them to `.env`. Cut off, it is finished by calling it again.

    Example: `tiering secrets change --all`
    """
    bringup = _ours("bringup")
    if bool(names) == every:
        raise errors.BadArgument("change", "secrets", "name some, or say --all", "`tiering secrets` lists them.")
    chosen = names or [name for name in bringup.SECRETS if not _is_given(name)]
    for name in chosen:
        if name not in bringup.SECRETS:
            raise errors.BadArgument("change", name, "no such secret", f"Known: {', '.join(bringup.SECRETS)}.")
        if _is_given(name):
            hint = "Change it at your server (docs/concepts/security.md), or work in a shell without that variable."
            raise errors.BadArgument("change", name, "the environment sets it, so it is yours", hint)
    _state(directory)
    with show_progress() as report:
        _ours("rotation").change_secrets(list(dict.fromkeys(chosen)), directory, Path.cwd(), report)
    if "backup" in chosen:
        out.note("TIERING_BACKUP_KEY in .env begins with a new key: copy the line to where you keep the old one.")
    if as_json:
        out.emit({"changed": chosen}, as_json)


def _is_given(name: str) -> bool:
    """Say whether the environment sets a secret: then it is the user's."""
    from tiering.embedded import find_given_services
    from tiering.embedded.processes import inherited_environment

    return name in find_given_services() or (name == "backup" and "TIERING_BACKUP_KEY" in inherited_environment())


def _state(directory: Path) -> Any:
    """Open the record of a stack that is up.

    Raises:
        NotFound: there is none, or it does not run.
    """
    from tiering.embedded.processes import is_running
    from tiering.embedded.state import State

    state = State(directory.resolve())
    if not any(is_running(process) for process in state.processes().values()):
        raise errors.NotFound("find secrets in", str(directory.resolve()), "no stack runs there", "Run `tiering up`.")
    return state


def demo(
    full: Annotated[
        bool, typer.Option("--full", help="The long demo: all six data classes, faults, erasure, scaling and failover.")
    ] = False,
    keep: Annotated[bool, typer.Option("--keep", help="Leave everything running; print addresses and login.")] = False,
    stop: Annotated[bool, typer.Option("--stop", help="Only stop what an earlier `--keep` left running.")] = False,
    at: Annotated[str, typer.Option(help="Run as of this future time, e.g. 2028-02-29T12:00Z.")] = "",
) -> None:
    """Move S&P 500 bars through all tiers, query, back up, run a PITR and a drill; needs the extra `demo`.

    It starts servers of its own in build/demo, and stops them at the end.
    """
    from tiering.launch import command_of

    flags = {"--full": full, "--keep": keep, "--stop": stop}
    options = [*(flag for flag, is_set in flags.items() if is_set), *(["--at", at] if at else [])]
    command = command_of("deployments.demo", *options)
    os.execv(command[0], command)  # the demo handles Ctrl-C itself
