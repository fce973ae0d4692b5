"""`tiering help`, the names that help shows, and the warning in the help of --at."""

from __future__ import annotations

import pytest

from infra.site.commands_page import walk
from tests.support.commands import AT, document
from tiering.cli import commands
from tiering.cli.lifecycle.transitions import SHOWN_TRANSITIONS, planned_name
from tiering.model import Transition

EVERY = dict(walk())
ONLY_PREVIEW = {"tiering explain", "tiering init", "tiering preload show"}
PLANNED = [kind for kind in Transition if kind not in (Transition.CORRECTION, Transition.UNTIER)]


def help_of(words, capsys):
    assert commands.run(words.split()) == 0
    return capsys.readouterr().out


@pytest.mark.parametrize("name", ["", "restore", "backups", "backups verify", "enum-migration begin", "help"])
def test_help_is_a_command(name, capsys):
    text = help_of(f"help {name}", capsys)
    assert text.startswith(f"Usage: tiering {name}")
    assert text == help_of(f"{name} --help", capsys)


def test_help_never_runs_the_command(capsys):
    assert help_of("help -- delete orders --where true --reason", capsys).startswith("Usage: tiering delete")


def test_help_for_an_unknown_command_fails(capsys):
    assert commands.run(["help", "sideways"]) == 2
    assert "No such command" in capsys.readouterr().err


def test_the_ways_to_get_data_back_are_together_and_say_which_replace_production():
    names = commands.SECTIONS["Get data back"]
    assert list(names) == ["untier", "rehydrate", "undo", "repair", "restore", "recover", "rebuild"]
    assert "Get data back" in list(commands.SECTIONS)[:3]
    replacing = [name for name in names if EVERY[f"tiering {name}"].short_help.startswith("Replace production")]
    assert replacing == ["recover", "rebuild"]
    assert "--overwrite" in EVERY["tiering restore"].help


def test_every_command_that_writes_says_that_at_is_no_simulation():
    texts = {}
    for path, command in EVERY.items():
        for parameter in command.params:
            if "--at" in parameter.opts:
                texts[path] = parameter.help.lower()
    assert {path for path, text in texts.items() if "changes are real and happen now" not in text} == ONLY_PREVIEW


@pytest.mark.parametrize("skips_warm", [False, True])
@pytest.mark.parametrize("transition", PLANNED)
def test_run_accepts_every_name_that_plan_prints(transition, skips_warm):
    name = planned_name(transition, skips_warm)
    assert EVERY["tiering run"].make_context("run", [name]).params["transition"] == name
    goes_to_lake = skips_warm and transition is Transition.HOT_TO_WARM
    assert SHOWN_TRANSITIONS[name] is (Transition.WARM_TO_COLD if goes_to_lake else transition)


@pytest.mark.parametrize("name", ["delete", "untier"])
def test_run_refuses_the_moves_that_are_never_planned(name, capsys):
    assert commands.run(["run", name]) == 2
    assert "is not one of 'to-cold'" in capsys.readouterr().err


@pytest.mark.slow
def test_the_json_of_run_has_the_stored_name_of_the_move(run, install):
    def move(*words):
        return document(run("run", *words, "market_bars", "--at", AT, "--json"))

    install("market_bars")
    assert run("seed", "--symbols", "1", "--days", "1", "--at", AT).returncode == 0
    assert move("hot-to-warm")["receipts"]
    assert " to-cold " in run("plan", "market_bars", "--at", AT).stdout
    assert {receipt["transition"] for receipt in move("to-cold")["receipts"]} == {"warm-to-cold"}
