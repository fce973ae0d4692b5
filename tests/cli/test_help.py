"""Help texts, their examples, --version and shell completion."""

from __future__ import annotations

import os
import re
import shlex
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

from infra.site.commands_page import examples_of, is_runnable, walk
from tests.support.wait import run_program
from tiering.cli.commands import COMMANDS, SECTIONS, run

ROOT = Path(__file__).parents[2]
EVERY = dict(walk())
ON_PATH = {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}


@pytest.fixture
def narrow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")


def parse(example: str) -> str:
    """Parse a shell command line without running it; return the full name of its command."""
    words = shlex.split(example.partition(" > ")[0])
    path = "tiering"
    words = words[words.index("tiering") + 1 :]
    while words and f"{path} {words[0]}" in EVERY:
        path = f"{path} {words.pop(0)}"
    context: Any = EVERY[path].make_context(path, words)
    assert is_runnable(EVERY[path]), example
    assert not context.args, example
    return path


@pytest.mark.usefixtures("narrow")
def test_help_lists_each_command_on_one_line_under_its_task(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--help"]) == 0
    text = capsys.readouterr().out
    assert max(map(len, text.splitlines())) <= 80
    for task, names in SECTIONS.items():
        listed = text.partition(f"\n{task}:\n")[2].partition("\n\n")[0].splitlines()
        summaries = [[name, EVERY[f"tiering {name}"].help.splitlines()[0]] for name in names]
        assert [line.split(maxsplit=1) for line in listed] == summaries
    assert sum(map(len, SECTIONS.values())) == len(COMMANDS), "a command is in two sections"


@pytest.mark.usefixtures("narrow")
@pytest.mark.parametrize("path", EVERY)
def test_help_is_complete_and_its_examples_parse(path: str, capsys: pytest.CaptureFixture[str]) -> None:
    command = EVERY[path]
    assert run([*path.split()[1:], "--help"]) == 0
    text = capsys.readouterr().out
    assert max(map(len, text.splitlines())) <= 80
    for child in getattr(command, "commands", {}).values():
        assert f"  {child.help.splitlines()[0]}\n" in text, "a summary does not fit one line"
    assert not [parameter.name for parameter in command.params if not parameter.help]
    assert not [page for page in re.findall(r"docs/\S+\.md", command.help) if not (ROOT / page).exists()]
    if is_runnable(command) and path not in ("tiering demo", "tiering help", "tiering wal-fetch"):
        assert any("--json" in parameter.opts for parameter in command.params)

    examples = examples_of(command)
    assert examples, "add `Examples:` to the docstring"
    assert all(f" {line}\n" in text for line in examples.splitlines()), "an example is wrapped"
    for example in examples.replace("\\\n", "").splitlines():
        assert f"{parse(example)} ".startswith(f"{path} "), example


@pytest.mark.parametrize("example", ["tiering plan --sealed", "tiering run sideways", "tiering hold place market_bars"])
def test_invalid_example_does_not_parse(example: str) -> None:
    with pytest.raises(Exception, match="--sealed|sideways|reason"):
        parse(example)


def test_version_is_that_of_the_package(capsys: pytest.CaptureFixture[str]) -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert run(["--version"]) == 0
    assert capsys.readouterr().out == f"tiering {version}\n"


@pytest.mark.slow
def test_bash_completes_commands_options_and_values(tmp_path: Path) -> None:
    script = """
        tiering --install-completion >/dev/null && . ~/.bashrc
        for line in "fail" "hold l" "plan --ap" "run to"; do
            COMP_WORDS=(tiering $line); COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
            _tiering_completion tiering; echo "${COMPREPLY[@]}"
        done
    """
    done = run_program(["bash", "-c", script], tmp_path, os.environ | ON_PATH | {"HOME": str(tmp_path)})
    assert done.stdout.splitlines() == ["failover failback", "lift list", "--apply", "to-cold"], done.stderr


@pytest.mark.parametrize("shell", ["zsh", "fish"])
def test_zsh_and_fish_get_completions_with_summaries(shell: str, tmp_path: Path) -> None:
    request = {"_TIERING_COMPLETE": f"complete_{shell}", "_TYPER_COMPLETE_ARGS": "tiering hold pl"}
    variables = os.environ | ON_PATH | request | {"_TYPER_COMPLETE_FISH_ACTION": "get-args"}
    assert re.search(r"place\W+Place a legal hold", run_program(["tiering"], tmp_path, variables).stdout)
