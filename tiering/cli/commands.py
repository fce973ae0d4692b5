"""The list of commands, their help, and the conversion of errors to exit codes.

A command's module is imported only when the command runs or `--help` lists it. To keep `--help` fast, these modules
import features and drivers inside their functions.

A command's docstring is its help: a summary that fits one line, details, and `Examples:` with one command per line.
`make docs` generates docs/reference/commands.md from it.
"""

from __future__ import annotations

import importlib
import re
import sys
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Any

import typer
from typer.core import TyperGroup
from typer.main import get_command

from tiering import errors
from tiering.cli import output
from tiering.cli.subjects import accept_both_forms
from tiering.process.manual import resolve_citations

SECTIONS = {
    "Set up and run": {
        "up": "startup:up",
        "down": "startup:down",
        "status": "startup:status",
        "systemd": "startup:systemd_unit",
        "deploy": "startup:deploy",
        "demo": "startup:demo",
        "docs": "manual:docs",
        "init": "init:init",
        "install": "lifecycle.maintenance:install",
        "uninstall": "uninstall:uninstall",
        "migration": "lifecycle.migration:app",
        "policies": "lifecycle.maintenance:policies_app",
        "schedules": "schedules:schedules_app",
        "stack": "embedded:stack_app",
        "servers": "embedded:servers_app",
        "secrets": "startup:secrets_app",
    },
    "Load and query data": {
        "load": "ingest.load:load",
        "seed": "ingest.seed:seed",
        "adopt": "ingest.adopt:app",
        "query": "query:query",
        "files": "files:app",
        "lake": "lifecycle.lake:lake_app",
    },
    "Move data between tiers": {
        "plan": "lifecycle.plan:plan",
        "explain": "lifecycle.plan:explain",
        "run": "lifecycle.moves:run",
        "results": "lifecycle.results:results_app",
        "release": "lifecycle.moves:release",
        "placement": "lifecycle.plan:placement",
        "rehydrate": "lifecycle.rehydrate:rehydrate",
        "gateway": "gateway:app",
        "convert": "lifecycle.convert:convert",
        "conflicts": "lifecycle.conflicts:conflicts",
        "untier": "onboarding:untier",
        "withheld": "onboarding:withheld",
        "objects": "lifecycle.lake:objects_app",
        "compact": "lifecycle.lake:compact",
    },
    "Retain and delete data": {
        "hold": "lifecycle.holds:hold_app",
        "delete": "deletion:delete",
        "update": "deletion:update",
        "discard": "deletion:discard",
        "erase": "erasure:erase",
        "sweep": "lifecycle.maintenance:sweep",
        "shrink": "lifecycle.shrink:shrink",
        "undo": "lifecycle.undo:undo",
    },
    "Back up and restore": {
        "backup": "backup:backup",
        "backups": "backup:backups_app",
        "verify": "backup:verify",
        "restore": "backup:restore",
        "repair": "repair:repair",
        "stream": "backup:stream_app",
        "wal-push": "backup:wal_push",
        "wal-fetch": "backup:wal_fetch",
    },
    "Recover from disasters": {
        "drill": "recovery:drill",
        "recover": "recovery:recover",
        "compose": "compose:recover_compose",
        "reconcile": "reconcile:reconcile",
        "take-over": "take_over:take_over",
        "rebuild": "rebuild:rebuild",
        "evidence": "recovery:evidence_app",
        "heartbeat": "recovery:heartbeat",
    },
    "Run in several regions": {
        "regions": "regions:regions",
        "failover": "regions:failover",
        "failback": "regions:failback",
        "mirror": "regions:mirror",
        "guard": "regions:guard",
    },
    "Cache and scale": {
        "warm": "access:warm",
        "preload": "access:preload_app",
        "sessions": "access:sessions_app",
        "scale": "scaling:app",
    },
    "Monitor and check": {
        "health": "monitor:health",
        "doctor": "monitor:doctor",
        "fsck": "lifecycle.maintenance:fsck",
        "scrub": "scrub:scrub",
        "monitor": "monitor:monitor",
        "alerts": "monitor:alerts_app",
    },
}
"""Heading in `--help` → command → its module in this package, and its function or group of subcommands."""
COMMANDS = {name: target for section in SECTIONS.values() for name, target in section.items()}
FIRST_WEEK = {
    "init": "Draft a policy for your own tables or collections.",
    "up": "Start the servers, Prefect and the scheduled flows.",
    "install": "Create the ledger and the datasets' tables.",
    "doctor": "Check the servers, and suggest fixes.",
    "load": "Load a file into a dataset.",
    "plan": "Show what is due to move.",
    "run": "Move it now, ahead of the schedule.",
    "status": "Show what is running, and where the data is.",
    "query": "Query all tiers with SQL.",
    "backup": "Back up a store now.",
    "drill": "Test a recovery, and measure its RPO and RTO.",
    "down": "Stop everything, and keep the data.",
}
"""What `tiering` alone shows."""
_ADVICE = {
    ("start",): "`tiering up` starts everything, and `tiering stack start SERVER` one server.",
    ("stop",): "`tiering down` stops everything, and `tiering stack stop SERVER` one server.",
    ("restart",): "Run `tiering down`, and then `tiering up`.",
    ("log", "logs"): "The servers' logs are in .stack/logs/. A run's log is in Prefect's UI, which `tiering up` names.",
    ("dataset", "datasets", "tables", "list", "ls"): (
        "`tiering status` shows the datasets that have data, and `tiering query 'SHOW TABLES'` those that SQL can read."
    ),
    ("move", "archive"): "`tiering plan` shows the moves that are due, and `tiering run` makes them.",
    ("help",): "`tiering --help` lists the commands.",
    ("version",): "Run `tiering --version`.",
}
"""For the commands of other programs, where a similar spelling would be a wrong suggestion."""
EXAMPLES = "\n\n\b\nExamples:\n"
"""Separates description and examples in a command's help. The help formatter does not rewrap a paragraph after \\b."""


class LazyCommands(Mapping[str, Any]):
    """The commands by name, each imported and built on access."""

    def __getitem__(self, name: str) -> Any:
        module, _, attribute = COMMANDS[name].partition(":")
        command = getattr(importlib.import_module(f"tiering.cli.{module}"), attribute)
        group = typer.Typer(rich_markup_mode=None, add_completion=False)
        group.callback()(lambda: None)  # makes typer build a group even for a single command
        if isinstance(command, typer.Typer):
            group.add_typer(command, name=name)
        else:
            group.command(name)(command)
        accept_both_forms(group)
        click_group: Any = get_command(group)
        _format_help(click_group.commands[name])
        return click_group.commands[name]

    def __iter__(self) -> Iterator[str]:
        return iter(COMMANDS)

    def __len__(self) -> int:
        return len(COMMANDS)


def _format_help(command: Any) -> list[str]:
    """Set a command's summary and examples, and return the examples. A group adds the first of each subcommand."""
    description, _, block = command.help.partition("\n\nExamples:\n")
    examples = re.split(r"(?<!\\)\n", textwrap.dedent(block)) if block else []
    examples += [_format_help(child)[0] for child in getattr(command, "commands", {}).values()]
    command.short_help = description.partition("\n")[0]
    command.help = resolve_citations(description) + EXAMPLES + textwrap.indent("\n".join(examples), "  ")
    return examples


class _RootGroup(TyperGroup):
    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes)
        self.commands = LazyCommands()  # type: ignore[assignment]

    def list_commands(self, ctx: Any) -> list[str]:
        """List the names without importing the commands, so that completion builds only those that match."""
        return list(COMMANDS)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find a command, or say which one does what its name suggests."""
        for names, advice in _ADVICE.items():
            if args[0] in names and not ctx.resilient_parsing:
                ctx.fail(f"No such command {args[0]!r}. {advice}")
        return super().resolve_command(ctx, args)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Show the first commands if none is given. Shell completion has no arguments either, and goes on."""
        if not args and not ctx.resilient_parsing:
            output.note("Usage: tiering COMMAND [ARGS]...\n\nThe first commands, in the order in which you need them:")
            output.notes(f"  {name:<9}{purpose}" for name, purpose in FIRST_WEEK.items())
            output.note("\n`tiering --help` lists all commands, and `tiering COMMAND --help` has examples.")
            raise typer.Exit(output.BAD_ARGUMENTS)
        return super().parse_args(ctx, args)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """List the commands by task, with all summaries aligned."""
        width = max(map(len, COMMANDS))
        for heading, names in SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), self.commands[name].short_help) for name in names])


# No rich markup: importing it takes as long as all the rest of `--help`.
app = typer.Typer(
    name="tiering",
    cls=_RootGroup,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"max_content_width": 120},
    epilog="Run `tiering COMMAND --help` for a command's options, and examples with the shipped policy's datasets.",
)


def _print_version(is_requested: bool) -> None:
    if is_requested:
        from importlib.metadata import version

        output.print_text(f"tiering {version('tiering')}")
        raise typer.Exit


@app.callback()
def _root(
    _version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Storage tiering, backup and recovery for PostgreSQL, MongoDB, Redis and S3.

    Settings come from TIERING_* environment variables and from `.env`, which `tiering up` writes. Exit codes: 0
    success, 1 failure, 2 invalid arguments or settings, 3 a check found differences, 130 interrupted.
    `tiering docs PATH` prints a page of the manual that a message cites.

    Name a dataset with --dataset and a store with --store, or just by its name: `tiering plan market_bars`.
    """


def run(words: Sequence[str]) -> int:
    """Run a command line and return its exit code. A known error is printed without a traceback.

    Raises:
        KeyboardInterrupt: the user interrupted the command.
    """
    output.prepare_logging()
    as_json = "--json" in words
    try:
        return int(app(list(words), prog_name="tiering", standalone_mode=False) or 0)
    except errors.TieringError as exc:
        output.print_error(exc, as_json)
        return output.exit_code(exc)
    except BrokenPipeError:
        sys.stderr.close()  # the reader has closed the pipe
        return output.FAILED
    except typer.Abort:
        raise KeyboardInterrupt from None
    except Exception as exc:
        return _usage_code(exc, as_json)


def _usage_code(exc: Exception, as_json: bool) -> int:
    """Print a usage error as typer does and return its exit code. Re-raise any other exception."""
    show = getattr(exc, "show", None)
    code = getattr(exc, "exit_code", None)
    if callable(show) and isinstance(code, int):
        show()
        if as_json:
            output.emit({"error": {"type": type(exc).__name__, "message": str(exc)}}, True)
        return code
    if type(exc) is RuntimeError and exc.args == ("Query interrupted",):  # how DuckDB reports Ctrl-C
        raise KeyboardInterrupt from None
    raise exc
