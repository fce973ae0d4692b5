"""Which commands there are, and how one ends: as one line on stderr and an exit code, never as a traceback.

A command's module is imported when the command is run, or listed by `--help`. So that the latter answers at once,
these modules import nothing of `ops/`, `stores/` or `wiring/` before their functions are called.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import typer
from typer.core import TyperGroup
from typer.main import get_command

from tiering import errors
from tiering.cli import output as out

COMMANDS = {
    "install": "lifecycle.maintenance:install",
    "seed": "ingest.load:seed",
    "load": "ingest.load:load",
    "adopt": "ingest.adopt:app",
    "query": "query:query",
    "fsck": "lifecycle.maintenance:fsck",
    "up": "platform:up",
    "down": "platform:down",
    "status": "platform:status",
    "doctor": "monitor:doctor",
    "health": "monitor:health",
    "monitor": "monitor:monitor",
    "alerts": "monitor:alerts_app",
    "demo": "platform:demo",
    "secrets": "platform:secrets_app",
    "plan": "lifecycle.plan:plan",
    "explain": "lifecycle.plan:explain",
    "run": "lifecycle.moves:run",
    "release": "lifecycle.moves:release",
    "sweep": "lifecycle.maintenance:sweep",
    "placement": "lifecycle.plan:placement",
    "rehydrate": "lifecycle.moves:rehydrate",
    "compact": "lifecycle.lake:compact",
    "lake": "lifecycle.lake:lake_app",
    "warm": "access:warm",
    "erase": "erasure:erase",
    "backup": "backup:backup",
    "verify": "backup:verify",
    "restore": "backup:restore",
    "drill": "recovery:drill",
    "recover": "recovery:recover",
    "regions": "regions:regions",
    "failover": "regions:failover",
    "failback": "regions:failback",
    "mirror": "regions:mirror",
    "guard": "regions:guard",
    "heartbeat": "recovery:heartbeat",
    "wal-push": "backup:wal_push",
    "wal-fetch": "backup:wal_fetch",
    "backups": "backup:backups_app",
    "evidence": "recovery:evidence_app",
    "hold": "lifecycle.moves:hold_app",
    "objects": "lifecycle.lake:objects_app",
    "policies": "lifecycle.maintenance:policies_app",
    "sessions": "access:sessions_app",
    "scale": "scaling:app",
    "preload": "access:preload_app",
    "stream": "backup:stream_app",
    "stack": "embedded:stack_app",
    "servers": "embedded:servers_app",
}
"""Name → module below this folder, and the function or group of commands in it."""

SENTENCE_MAX = 200


class Commands(Mapping[str, Any]):
    """The commands as typer wants them; each is made when it is asked for."""

    def __getitem__(self, name: str) -> Any:
        module, _, attribute = COMMANDS[name].partition(":")
        command = getattr(importlib.import_module(f"tiering.cli.{module}"), attribute)
        group = typer.Typer(rich_markup_mode=None, add_completion=False)
        group.callback()(lambda: None)  # with it typer makes a group, also of a single command
        if isinstance(command, typer.Typer):
            group.add_typer(command, name=name)
        else:
            group.command(name)(command)
        made: Any = get_command(group)
        return made.commands[name]

    def __iter__(self) -> Iterator[str]:
        return iter(COMMANDS)

    def __len__(self) -> int:
        return len(COMMANDS)


class _Group(TyperGroup):
    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes)
        self.commands = Commands()  # type: ignore[assignment]

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """List the commands with their whole first sentence, which typer would cut off at the line's end."""
        with formatter.section("Commands"):
            formatter.write_dl(
                [(name, command.get_short_help_str(SENTENCE_MAX)) for name, command in self.commands.items()]
            )


# Without markup: to import what draws it takes as long as all the rest of `--help`.
app = typer.Typer(
    name="tiering",
    cls=_Group,
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    add_completion=False,
    context_settings={"max_content_width": 120},
)


@app.callback()
def _about() -> None:
    """Storage tiering: where every unit of data is, why, and where it goes next.

    Exit codes: 0 done, 1 failed, 2 bad arguments, 3 checks found differences. Settings are TIERING_* variables, also
    from `.env`; `tiering stack up` writes one.
    """


def run(words: Sequence[str]) -> int:
    """Run a command line; return its exit code.

    Raises:
        KeyboardInterrupt: somebody wants it to end.
    """
    out.prepare_logging()
    as_json = "--json" in words
    try:
        return int(app(list(words), prog_name="tiering", standalone_mode=False) or 0)
    except errors.TieringError as exc:
        out.say_error(exc, as_json)
        return out.exit_code(exc)
    except BrokenPipeError:
        sys.stderr.close()  # the reader has closed the pipe
        return out.FAILED
    except typer.Abort:
        raise KeyboardInterrupt from None
    except Exception as exc:
        return _usage_code(exc, as_json)


def _usage_code(exc: Exception, as_json: bool) -> int:
    """Show a usage error as typer does; hand anything unknown on."""
    show, code = getattr(exc, "show", None), getattr(exc, "exit_code", None)
    if callable(show) and isinstance(code, int):
        show()
        if as_json:
            out.emit({"error": {"type": type(exc).__name__, "message": str(exc)}}, True)
        return code
    if "interrupt" in str(exc).lower():  # DuckDB's way of saying Ctrl-C
        raise KeyboardInterrupt from None
    raise exc
