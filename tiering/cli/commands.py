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
from itertools import takewhile
from typing import Annotated, Any

import typer
from typer.core import TyperGroup
from typer.main import get_command

from tiering import errors
from tiering.cli import output
from tiering.cli.subjects import accept_both_forms
from tiering.process.manual import resolve_citations

SECTIONS = {
    "Get started": {
        "init": "init:init",
        "up": "startup:up",
        "grants": "grants:grants",
        "install": "lifecycle.maintenance:install",
        "status": "startup:status",
        "down": "startup:down",
        "demo": "startup:demo",
        "docs": "manual:docs",
        "help": "commands:show_help",
    },
    "Move old data": {
        "plan": "lifecycle.plan:plan",
        "run": "lifecycle.moves:run",
        "explain": "lifecycle.plan:explain",
        "sweep": "lifecycle.maintenance:sweep",
        "shrink": "lifecycle.shrink:shrink",
        "placement": "lifecycle.plan:placement",
        "compact": "lifecycle.lake:compact",
    },
    "Get data back": {
        "untier": "onboarding:untier",
        "rehydrate": "lifecycle.rehydrate:rehydrate",
        "undo": "lifecycle.undo:undo",
        "repair": "repair:repair",
        "restore": "backup:restore",
        "recover": "recovery:recover",
        "rebuild": "rebuild:rebuild",
    },
    "Query and load data": {
        "query": "query:query",
        "load": "ingest.load:load",
        "files": "files:app",
        "lake": "lifecycle.lake:lake_app",
        "objects": "lifecycle.lake:objects_app",
    },
    "Change, delete and retain data": {
        "update": "corrections:update",
        "delete": "corrections:delete",
        "erase": "erasure:erase",
        "discard": "corrections:discard",
        "hold": "lifecycle.holds:hold_app",
    },
    "Follow your migrations": {
        "convert": "lifecycle.convert:convert",
        "enum-migration": "lifecycle.migration:app",
    },
    "Resolve blocked moves": {
        "results": "lifecycle.results:results_app",
        "release": "lifecycle.moves:release",
        "conflicts": "lifecycle.conflicts:conflicts",
        "withheld": "onboarding:withheld",
        "confirm-date": "lifecycle.confirm_date:confirm_date",
    },
    "Back up": {
        "backup": "backup:backup",
        "backups": "backup:backups_app",
        "stream": "backup:stream_app",
        "wal-push": "backup:wal_push",
        "wal-fetch": "backup:wal_fetch",
    },
    "Monitor and check": {
        "doctor": "monitor:doctor",
        "health": "monitor:health",
        "fsck": "lifecycle.maintenance:fsck",
        "scrub": "scrub:scrub",
        "monitor": "monitor:monitor",
        "alerts": "monitor:alerts_app",
    },
    "Test and complete a recovery": {
        "drill": "recovery:drill",
        "evidence": "recovery:evidence_app",
        "heartbeat": "recovery:heartbeat",
        "reconcile": "reconcile:reconcile",
        "take-over": "take_over:take_over",
        "recover-compose": "compose:recover_compose",
    },
    "Manage the installation": {
        "policies": "lifecycle.maintenance:policies_app",
        "schedules": "schedules:schedules_app",
        "deploy": "startup:deploy",
        "systemd": "startup:systemd_unit",
        "stack": "embedded:stack_app",
        "servers": "embedded:servers_app",
        "secrets": "startup:secrets_app",
        "uninstall": "uninstall:uninstall",
    },
    "Run in several regions": {
        "regions": "regions:regions",
        "failover": "regions:failover",
        "failback": "regions:failback",
        "mirror": "regions:mirror",
        "guard": "regions:guard",
    },
    "Scale": {
        "scale": "scaling:app",
        "sessions": "access:sessions_app",
    },
    "TradingAgents-CN": {
        "seed": "ingest.seed:seed",
        "adopt": "ingest.adopt:app",
        "gateway": "gateway:app",
        "warm-cache": "access:warm",
        "preload": "access:preload_app",
    },
}
"""The commands, grouped by their heading in `--help`. Each command's name maps to its `module:attribute`."""
COMMANDS = {name: target for section in SECTIONS.values() for name, target in section.items()}
FIRST_WEEK = {
    "init": "Draft a policy file for your own tables or collections.",
    "run": "Move the old rows now. The first run shows its plan, and asks you.",
    "query": "Run a SQL query over all rows, including moved rows.",
    "plan": "Show which rows are due to move, and why others stay.",
    "status": "Show what is running, and where your data is.",
    "doctor": "Check the servers, and suggest fixes.",
    "shrink": "Return the disk space of moved rows to the file system.",
    "up": "Start Prefect, which runs the moves and backups on a schedule.",
    "untier": "Move old rows back into your own table.",
    "backup": "Take a backup now.",
    "restore": "Restore a backup as a separate copy beside production.",
    "down": "Stop everything, and keep the data.",
}
"""The main commands and their summaries, shown when `tiering` is run without arguments."""
_ADVICE = {
    ("start",): "To start everything, run `tiering up`. To start one server, run `tiering stack start SERVER`.",
    ("stop",): "To stop everything, run `tiering down`. To stop one server, run `tiering stack stop SERVER`.",
    ("restart",): "Run `tiering down`, and then `tiering up`.",
    ("log", "logs"): (
        "The servers' logs are in .stack/logs/. The logs of flow runs are in Prefect's UI, whose address "
        "`tiering up` prints."
    ),
    ("dataset", "datasets", "tables", "list", "ls"): (
        "To see the datasets that contain data, run `tiering status`. To list the tables that you can query, "
        "run `tiering query 'SHOW TABLES'`."
    ),
    (
        "move",
        "archive",
    ): "To see which data is due to move, run `tiering plan`. To move it, run `tiering run`.",
    ("purge",): (
        "To see which rows are past their retention, run `tiering run expire --dry-run`. "
        "To learn how to delete other rows, run `tiering help delete`."
    ),
    ("check",): (
        "To check the servers, run `tiering doctor`. To check the moved data, run `tiering fsck`. "
        "To check the backups, run `tiering backups verify`."
    ),
    ("vacuum",): "To see how to get the disk space of moved rows back, run `tiering shrink DATASET`.",
    ("pitr",): (
        "To restore a copy beside production, see `tiering help restore`. To replace production, see "
        "`tiering help recover`. To get only some rows back, see `tiering help repair`."
    ),
    ("version",): "Run `tiering --version`.",
}
"""Hints for commands that users may try but that do not exist, such as "start"."""
NAME_WIDTH = 10
EXAMPLES = "\n\n\b\nExamples:\n"
"""Separates description and examples in a command's help. The help formatter does not rewrap a paragraph after \\b."""


class LazyCommands(Mapping[str, Any]):
    """A mapping from command names to commands, which imports a command's module only when it is looked up."""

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
    """Format a command's help from its docstring, and return the example command lines.

    The examples of a command group also include the first example of each subcommand.
    """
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
        """Return the command names without importing the commands, which keeps shell completion fast."""
        return list(COMMANDS)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Look up the command that the user typed. For a common wrong guess, such as `start`, fail with a hint."""
        for names, advice in _ADVICE.items():
            if args[0] in names and not ctx.resilient_parsing:
                ctx.fail(f"No such command {args[0]!r}. {advice}")
        return super().resolve_command(ctx, args)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments. If there are none, list the main commands and exit, except in shell completion."""
        if not args and not ctx.resilient_parsing:
            output.note("Usage: tiering COMMAND [ARGS]...\n\nThe main commands, in the order in which you need them:")
            output.notes(f"  {name:<9}{purpose}" for name, purpose in FIRST_WEEK.items())
            output.note(
                "\nTo list all commands, run `tiering help`.\nFor options and examples, run `tiering help COMMAND`."
            )
            raise typer.Exit(output.BAD_ARGUMENTS)
        return super().parse_args(ctx, args)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the list of commands for `--help`, grouped into sections. Each section is aligned separately."""
        for heading, names in SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(NAME_WIDTH), self.commands[name].short_help) for name in names])


# No rich markup: importing it takes as long as all the rest of `--help`.
app = typer.Typer(
    name="tiering",
    cls=_RootGroup,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"max_content_width": 120},
    epilog="To see the options and examples of a command, run `tiering help COMMAND`.",
)


def _print_version(is_requested: bool) -> None:
    if is_requested:
        from importlib.metadata import version

        output.print_text(f"tiering {version('tiering')}")
        raise typer.Exit


@app.callback()
def _root(
    context: typer.Context,
    _version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Move old data from PostgreSQL and MongoDB to S3, take backups, and recover from them.

    Rows in your own tables are "hot". Older rows move to separate database tables ("warm"), or to Parquet files on S3
    ("cold", in the "lake"). A dataset is a table, a collection or a set of files that is listed in the policy file. To
    select a table or a data store (such as PostgreSQL), pass its name with --dataset or --store, or as an argument, as
    in `tiering plan orders`.

    Settings come from TIERING_* environment variables and from the file `.env` in the current directory. When a
    message refers to a page of the manual, read it with `tiering docs PATH`.

    The exit code is 0 for success, 1 for a failure, 2 for invalid arguments or settings, 3 if a check found
    differences, and 130 if the command was interrupted.
    """
    if context.invoked_subcommand in ("backup", "backups", "stream") and "--help" not in sys.argv:
        from tiering.cli import project
        from tiering.settings import export_policies

        # Backups must run on the right policy even if that choice cannot be saved.
        if file := project.settle_policy_file():
            export_policies(file)


def show_help(
    command: Annotated[
        list[str] | None, typer.Argument(help="The command to describe, optionally followed by a subcommand.")
    ] = None,
) -> None:
    """List all commands, or show the help of one command.

    Examples:
        tiering help
        tiering help restore
        tiering help backups verify
    """
    # An option could take "--help" as its value, and the command would then really run.
    names = takewhile(lambda word: not word.startswith("-"), command or ())
    raise typer.Exit(run([*names, "--help"]))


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
