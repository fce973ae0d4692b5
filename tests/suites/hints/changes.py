"""Decide which messages can tell the user to change data, and read the table that names a test for each."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path

from tests.suites.hints.commands import NOT_COMMANDS, Command, find_commands, find_problem, resolve
from tests.suites.hints.texts import ROOT, Text
from tiering.cli.commands import COMMANDS

TABLE = Path(__file__).with_name("hints.tsv")
STATES = ("followed", "typed", "untested", "no-change")

CHANGING_COMMANDS = frozenset(
    {
        *("delete", "update", "discard", "erase", "convert", "undo", "untier", "release", "repair", "load"),
        *("conflicts", "recover", "rebuild", "take-over", "failover", "failback", "uninstall"),
        *("backups accept-loss", "gateway recall", "gateway rebuild", "recover-compose"),
        *("adopt restore", "adopt rederive", "adopt switch", "adopt back"),
    }
)
"""Commands that write, delete or give up rows, or that override a check which protects them.

Moves, `install`, `reconcile`, `scrub` and `sweep` are not listed: they also run on a schedule, and take no decision
from the user. The options with which other commands change data are in `CHANGING_OPTIONS`.
"""
CHANGING_OPTIONS = re.compile(
    r"--(?:force|drop|accept-loss|accept-expiry|discard|discard-rows|overwrite|remove|replace|replaced|combine"
    r"|on-conflict|except-locked|same-rows|insert-missing|suppress|primary)(?![\w-])"
)
_CHANGING_SQL = re.compile(r"\b(?:INSERT|UPDATE|DELETE|TRUNCATE|DROP|DETACH)\b")
_SENTENCE = re.compile(r"[A-Z][a-z]+ .*\.\s*", re.DOTALL)
_SQL_HINT = re.compile(r"(?:HINT =|remedy :=)((?:\s*'(?:[^']|'')*')+)")
_SQL_FUNCTION = re.compile(r"^(?=CREATE (?:OR REPLACE )?FUNCTION )", re.MULTILINE)


@dataclass(frozen=True)
class Row:
    """A line of the table.

    Attributes:
        place: `file:function`.
        evidence: tests, separated by spaces, if the state is "followed" or "typed"; otherwise a reason.
    """

    state: str
    place: str
    evidence: str


def read_table() -> list[Row]:
    lines = TABLE.read_text(encoding="utf-8").splitlines()
    return [Row(*line.split("\t")) for line in lines if not line.startswith("#")]


def find_changing_places(texts: Iterable[Text]) -> dict[str, list[str]]:
    """Return the messages that name a command, an option or a statement that changes data, by `file:function`."""
    places: dict[str, list[str]] = {}
    for text in texts:
        for message in _messages(text):
            if _changes_data(message):
                places.setdefault(f"{message.file}:{message.owner}", []).append(message.content)
    return places


def _messages(text: Text) -> list[Text]:
    if text.kind == "message":
        return [text]
    if text.file.endswith(".html"):
        return [text]
    messages = []
    if text.file.endswith(".sql"):
        for function in _SQL_FUNCTION.split(text.content)[1:]:
            name = function.partition("(")[0].split()[-1]
            for literals in _SQL_HINT.findall(function):
                content = re.sub(r"'\s*\n\s*'", "", literals).strip()[1:-1]
                messages.append(Text(text.file, 1, name, "message", content))
    return messages


def _changes_data(message: Text) -> bool:
    if message.is_help:
        return False
    if any(_is_changing(command) for command in find_commands(message)):
        return True
    if not _SENTENCE.fullmatch(message.content):
        return False
    return bool(CHANGING_OPTIONS.search(message.content) or _CHANGING_SQL.search(message.content))


def _is_changing(command: Command) -> bool:
    words = shlex.split(command.line)[1:]
    if words[0] not in COMMANDS or (command.text.file, command.line) in NOT_COMMANDS:
        return False
    name, _, arguments = resolve(words)
    is_only_a_name = not arguments and find_problem(replace(command, is_instruction=True))
    if is_only_a_name and not command.is_instruction:
        return False
    return name in CHANGING_COMMANDS or bool(CHANGING_OPTIONS.search(command.line))


def find_table_problems(rows: list[Row], texts: list[Text]) -> list[str]:
    """Return the hints that lack a row, and the rows that are incomplete or out of date."""
    changing_places = find_changing_places(texts)
    listed_places = {row.place for row in rows}
    problems = [f"{place} has no row" for place in changing_places if place not in listed_places]
    # A hint that says "delete them" in plain words is not detected, so a row may name any function with a message.
    known_places = {*changing_places, *(f"{text.file}:{text.owner}" for text in texts if text.kind == "message")}
    for row in rows:
        if row.place not in known_places:
            problems.append(f"{row.place} has no message any more")
        if row.state not in STATES or not row.evidence:
            problems.append(f"{row.place} needs a state, and a test or a reason")
        elif row.state in ("followed", "typed"):
            problems += [f"{test} does not exist" for test in row.evidence.split() if not _test_exists(test)]
    return problems


def _test_exists(test: str) -> bool:
    file, _, function = test.partition("::")
    return (ROOT / file).is_file() and f"def {function}(" in (ROOT / file).read_text(encoding="utf-8")
