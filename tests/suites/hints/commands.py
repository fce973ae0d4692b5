"""Find the `tiering` commands in a text, and parse them with the real command line, without running them."""

from __future__ import annotations

import html
import re
import shlex
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

from typer.main import get_command

from infra.site.commands_page import is_runnable
from tests.suites.hints.texts import VALUE, Text
from tiering.cli.commands import COMMANDS, app

ELLIPSIS = "…"
_PLACEHOLDER = re.compile(rf"{VALUE}|{ELLIPSIS}|^[A-Z][A-Z_]*$|<[\w -]+>|\$|%[a-z]")
_TEMPLATE_FIELD = re.compile(r"\{\{[^`]*?\}\}|\{\w*\}")
_START = re.compile(r"(?<![\w./=@:-])tiering +(?=\S)")
_CODE_SPAN = re.compile(r"`([^`]+)`|<code>(.+?)</code>")
_FENCE = re.compile(r"^ *```(\w*)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
_BEFORE_COMMAND = re.compile(r"""(?:^|\$ |\$\(|&& |\|\|? |; |: |-c, | -- |= '|=\S+ |exec |worker |install ) *$""")
"""What precedes `tiering` where it is a program, and not a user, a namespace or a word of a sentence."""
_INSTRUCTION = re.compile(r"(?i)\b(?:run|repeat):? $")
_INSTRUCTION_IN_MESSAGE = re.compile(r"(?i)(?:\b(?:run|repeat|use|with|then|first|after):?|:) $")
_SHELL_OPERATORS = frozenset(["&&", "||", "|", ";", ">", ">>", "<", "2>", "2>&1", "&", "#"])

NOT_COMMANDS = frozenset(
    {
        ("tiering/backup/stores/postgres/dump_programs.py", f"tiering restore {VALUE}"),  # the name of a session
        ("tiering/recovery/evidence.py", "tiering drill evidence 1"),  # the name of a stored format
        ("tiering/repair/stores/catalog.py", "tiering repair has yet to validate it"),  # a stored comment
        ("infra/compose.yaml", "tiering recover-compose"),  # an entry point, to which Compose appends the options
    }
)
"""Strings that look like commands, by their file."""
_NAMES = ("tiering watchdog", "tiering gateway:")
"""The name of a connection and the prefix of a message, which any page may quote."""

_NEEDS = {
    # These commands check the combination of their options themselves, after the parser has accepted it.
    ("release", "force"): ("reason",),
    ("release", "reason"): ("force",),
    ("withheld", "drops"): ("where",),
    ("withheld", "assignments"): ("where",),
    ("recover", ""): ("to", "finish"),
    ("recover", "to"): ("into",),
    ("recover-compose", ""): ("to", "abandon", "finish"),
    ("erase", ""): ("users", "users_file"),
    ("erase", "users"): ("reason", "dry_run", "verify"),
    ("objects restore", ""): ("dataset", "prefix", "backups"),
}
"""(command, a parameter that is given, or "" for always) → parameters of which one must be given too."""


@dataclass(frozen=True)
class Command:
    """A command line in a text.

    Attributes:
        is_instruction: the text asks the reader to run it, so it needs all its required arguments.
    """

    text: Text
    line: str
    is_instruction: bool

    def __str__(self) -> str:
        place = f"{self.text.file}:{self.text.line}" if self.text.owner else self.text.file
        return f"{place}: {self.line.replace(VALUE, '{}')}"


def find_commands(text: Text) -> Iterator[Command]:
    """Yield the commands of a text: those in backticks, in blocks of code, and those that end a message."""
    content = text.content
    if "tiering " not in content:
        return
    if text.kind == "page":
        for language, block in _FENCE.findall(content):
            yield from _commands_in_block(text, language, block)
        content = re.sub(r"^#.*", "", _FENCE.sub("", content), flags=re.MULTILINE).replace(r"\|", "|")
    else:
        content = _TEMPLATE_FIELD.sub(VALUE, content)
    yield from _commands_in_spans(text, content)
    if text.kind == "docstring":
        yield from _commands_in_code(text, content.partition("Examples:\n")[2])
    elif text.kind != "page":
        yield from _commands_in_code(text, _CODE_SPAN.sub("", content))


def _commands_in_block(text: Text, language: str, block: str) -> Iterator[Command]:
    if language in ("sh", "bash"):
        yield from _commands_in_code(text, block)
        return
    typed_lines = re.findall(r"^ *\$ (?:.*\\\n)*.*", block, re.MULTILINE)
    yield from _commands_in_code(text, "\n".join(typed_lines))
    yield from _commands_in_spans(text, block)


def _commands_in_spans(text: Text, content: str) -> Iterator[Command]:
    for span in _CODE_SPAN.finditer(content):
        code = " ".join((span[1] or html.unescape(span[2])).split())
        before = re.sub(r"\s+", " ", content[max(0, span.start() - 40) : span.start()])
        for line in _command_lines(code):
            if text.kind in ("message", "file"):
                is_instruction = bool(_INSTRUCTION_IN_MESSAGE.search(before)) or not _is_bare_name(line)
            else:
                is_instruction = bool(_INSTRUCTION.search(before))
            yield Command(text, line, is_instruction)


def _commands_in_code(text: Text, code: str) -> Iterator[Command]:
    for line in _command_lines(code.replace("\\\n", " ")):
        name = line.split()[1]
        if text.kind in ("page", "docstring"):
            yield Command(text, line, is_instruction=True)
        elif name in COMMANDS:  # outside backticks, "tiering" can also begin a sentence
            # A string that is only a name is the application name of a connection, or a part of a longer string.
            yield Command(text, line, is_instruction=line != text.content or not _is_bare_name(line))


def _command_lines(code: str) -> Iterator[str]:
    """Yield each command in a piece of shell code, up to the end of its line or to the next operator of the shell."""
    for start in _START.finditer(code):
        before = code[: start.start()].rpartition("\n")[2]
        if not _BEFORE_COMMAND.search(before):
            continue
        words = []
        rest = code[start.start() :]
        if before.endswith("= '"):
            rest = rest.partition("'")[0]
        elif before.count('"') % 2:  # the command is inside a quoted string, as in `sh -c "…"`
            rest = rest.partition('"')[0]
        for word in re.findall(r"""\n|(?:"(?:\\.|[^"\\])*"|'[^']*'|[^\s"'])+""", rest[:2000]):
            if word == "\n" or word in _SHELL_OPERATORS:
                break
            if before.endswith("$(") and word.endswith(")"):
                words.append(word[:-1])
                break
            words.append(word)
        yield " ".join(words)


@cache
def _root() -> Any:
    return get_command(app)


@cache
def _top_command(name: str) -> Any:
    """Build a command whose parameters accept placeholders."""
    command = _root().commands[name]
    for leaf in [command, *getattr(command, "commands", {}).values()]:
        for parameter in leaf.params:
            parameter.process_value = partial(_process_value, parameter.process_value)
    return command


def _process_value(process: Callable[[Any, Any], Any], context: Any, value: Any) -> Any:
    """Check a value as the parameter does, unless it is a placeholder, which stands for any valid value."""
    values = value if isinstance(value, list | tuple) else [value]
    if any(isinstance(word, str) and _PLACEHOLDER.search(word) for word in values):
        return value
    return process(context, value)


def resolve(words: list[str]) -> tuple[str, Any, list[str]]:
    """Return the full name of the command that the words after `tiering` select, the command, and its arguments."""
    name, *arguments = words
    command = _top_command(name)
    if arguments and arguments[0] in getattr(command, "commands", {}):
        return f"{name} {arguments[0]}", command.commands[arguments[0]], arguments[1:]
    return name, command, arguments


def _is_bare_name(line: str) -> bool:
    words = line.split()[1:]
    return words[0] not in COMMANDS or not resolve(words)[2]


def find_problem(command: Command) -> str | None:
    """Return why the command line would be refused, or None."""
    if command.line in _NAMES or (command.text.file, command.line) in NOT_COMMANDS:
        return None
    words = shlex.split(command.line)[1:]
    if not words or _PLACEHOLDER.search(words[0]):
        return None
    if words[0].startswith("-"):
        options = [option for parameter in _root().params for option in parameter.opts]
        return None if words[0] in [*options, "--help"] else f"no such option: {words[0]}"
    if words[0] not in COMMANDS:
        return f"no such command: {words[0]}"
    name, leaf, arguments = resolve(words)
    is_complete = command.is_instruction and "--help" not in arguments
    arguments = [word for word in arguments if word != "--help"]
    problem = _parse(name, leaf, arguments, is_complete)
    if problem and arguments and arguments[-1] == ELLIPSIS:  # it stands for any further arguments
        return _parse(name, leaf, arguments[:-1], is_complete=False)
    if problem and arguments and arguments[-1] == VALUE:  # it can hold options that another function has written
        return _parse(name, leaf, arguments[:-1], is_complete) and problem
    return problem


def _parse(name: str, command: Any, arguments: list[str], is_complete: bool) -> str | None:
    if hasattr(command, "commands") and not arguments:
        return "a subcommand is missing" if is_complete and not is_runnable(command) else None
    try:
        context = command.make_context(name, list(arguments))
    except Exception as exc:
        if not hasattr(exc, "format_message"):
            raise
        # A mention may leave out arguments and values, as in "`tiering restore --timeline` chooses a timeline".
        if not is_complete and type(exc).__name__ == "BadOptionUsage" and arguments[-1].startswith("--"):
            return _parse(name, command, [*arguments, VALUE], is_complete)
        if not is_complete and type(exc).__name__ == "MissingParameter":
            return _find_surplus(name, command, arguments)
        return str(exc.format_message())
    if hasattr(command, "commands") and (unknown := [*context._protected_args, *context.args]):
        return None if _PLACEHOLDER.search(unknown[0]) else f"no such command: {name} {unknown[0]}"
    return _find_missing_option(name, context.params) if is_complete else None


def _find_surplus(name: str, command: Any, arguments: list[str]) -> str | None:
    """Parse a mention again without required parameters, so that a missing one does not hide another fault."""
    required = [parameter for parameter in command.params if parameter.required]
    for parameter in required:
        parameter.required = False
    try:
        return _parse(name, command, arguments, is_complete=False)
    finally:
        for parameter in required:
            parameter.required = True


def _find_missing_option(name: str, values: dict[str, Any]) -> str | None:
    for (command_name, given), needed in _NEEDS.items():
        applies = command_name == name and (not given or values[given])
        if applies and not any(values[parameter] for parameter in needed):
            return f"it needs one of these parameters: {', '.join(needed)}"
    return None
