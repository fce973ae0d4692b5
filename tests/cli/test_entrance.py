"""What a new user types first: `tiering` alone, guessed commands, and a dataset or store in either form."""

from __future__ import annotations

import re

import pytest

from infra.site.commands_page import walk
from tiering.cli.commands import COMMANDS, run

EVERY = dict(walk())
VALUES = {"transition": "expire", "store": "redis", "file": __file__}


def test_tiering_alone_shows_a_dozen_commands(capsys):
    assert run([]) == 2
    text = capsys.readouterr().err
    names = re.findall(r"^  ([a-z-]+)  ", text, re.MULTILINE)
    assert len(names) == 12
    assert set(names) <= set(COMMANDS)
    assert names[:3] == ["init", "run", "query"]
    assert "`tiering help`" in text
    assert {"untier", "restore"} <= set(names)


@pytest.mark.parametrize(
    ("word", "advice"),
    [
        ("start", "`tiering up`"),
        ("logs", ".stack/logs"),
        ("datasets", "SHOW TABLES"),
        ("purge", "run expire --dry-run"),
        ("check", "`tiering fsck`"),
        ("vacuum", "tiering shrink"),
        ("pitr", "help recover"),
    ],
)
def test_guessed_command_gets_advice(word, advice, capsys):
    assert run([word]) == 2
    assert advice in capsys.readouterr().err


def find_subjects():
    """Yield each parameter that takes a dataset or store. Arguments are found by their help, not by their name."""
    for path, command in EVERY.items():
        for parameter in () if hasattr(command, "commands") else command.params:
            is_argument = parameter.param_type_name == "argument"
            for noun in ("dataset", "store"):
                says_so = parameter.name == noun or re.search(rf"\b(a|the) {noun}[ ,.;]", parameter.help.lower())
                if f"--{noun}" in parameter.opts or (is_argument and says_so):
                    yield pytest.param(path, parameter, f"--{noun}", id=path)


def parse(path, *words):
    return EVERY[path].make_context(path, list(words)).params


@pytest.mark.parametrize(("path", "subject", "option"), list(find_subjects()))
def test_every_command_takes_its_subject_in_both_forms(path, subject, option):
    others = []
    for parameter in EVERY[path].params:
        if (parameter.required or parameter.name == "transition") and parameter is not subject:
            others += parameter.opts[:1] if parameter.param_type_name == "option" else []
            others.append(VALUES.get(parameter.name, __file__))
    parsed = parse(path, *others, option, "redis")
    assert parsed[subject.name] == (["redis"] if subject.multiple else "redis")
    assert parse(path, f"{option}=redis", *others) == parsed
    if subject.param_type_name == "argument":
        assert parse(path, "redis", *others) == parsed
    elif path not in ("tiering load", "tiering backups verify"):
        assert parse(path, *others, "redis") == parsed


def test_values_stay_values():
    assert parse("tiering hold place", "--reason", "--dataset", "news")["reason"] == "--dataset"
    assert parse("tiering query", "--", "--dataset")["statement"] == "--dataset"
    assert parse("tiering explain", "news/2024-01-05", "--dataset", "news")["unit"] == "news/2024-01-05"


@pytest.mark.parametrize(
    "line", ["plan a --dataset b", "plan a b", "shrink a --dataset b", "undo --dataset", "explain a --at"]
)
def test_two_subjects_or_a_missing_value_are_refused(line):
    name, *words = line.split()
    with pytest.raises(Exception, match="extra argument|needs a name|requires an argument"):
        parse(f"tiering {name}", *words)
