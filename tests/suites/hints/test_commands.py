"""Every `tiering` command in a message or in the manual parses, and every hint that changes data is in hints.tsv."""

import pytest

from tests.suites.hints.changes import STATES, Row, find_changing_places, find_table_problems, read_table
from tests.suites.hints.commands import find_commands, find_problem
from tests.suites.hints.texts import ROOT, Text, find_texts, python_texts


@pytest.fixture(scope="module")
def texts():
    return list(find_texts(ROOT))


def problems_in(texts):
    commands = [command for text in texts for command in find_commands(text)]
    return sorted({f"{command} ({problem})" for command in commands if (problem := find_problem(command))})


def test_every_command_parses(texts):
    history = ("CHANGELOG.md", "tiering/upgrade/steps/")  # they name commands that no longer exist
    current = [text for text in texts if not text.file.startswith(history)]
    assert problems_in(current) == [], (
        "write placeholders in capitals, as in `tiering release UNIT --force --reason TEXT`"
    )


def test_commands_are_found_in_every_kind_of_file(texts):
    files = {text.file for text in texts if any(find_commands(text))}
    assert {file.rpartition(".")[2] for file in files} >= {"py", "sql", "html", "yaml", "json", "md"}
    assert {file.partition("/")[0] for file in files} >= {"tiering", "flows", "tasks", "deployments", "infra", "docs"}


def test_every_hint_that_changes_data_is_in_the_table(texts):
    assert find_table_problems(read_table(), texts) == [], f"see the head of hints.tsv; the states are {STATES}"


@pytest.mark.parametrize(
    "source",
    [
        'hint = "See `tiering relaese`."',
        'hint = "See `tiering hold raise`."',
        'hint = "Run `tiering release`."',
        'hint = "Run `tiering hold`."',
        'hint = "Keep both with `tiering release --force`."',
        'hint = f"`tiering release {unit} --force` keeps both."',
        'hint = f"`tiering untier {name} --resume` moves it again."',
        'hint = f"`tiering untier {name} --from` returns it."',
        'hint = "`tiering backup postgres` takes one."',
        'hint = "`tiering sweep a b c` does it."',
        'hint = "Run `tiering delete " + name + "`."',
        'hint = f"fix the cause, then run: tiering rehydrate {name}"',
        "hint = f\"Run `tiering sweep {'--dry-run' if is_dry else '--now'}`.\"",
        'def f(name):\n    command = f"tiering untier {name}"\n    return f"Run `{command} --resume`."',
        'def command(name):\n    return f"tiering untier {name}"\nhint = f"Run `{command(name)} --resume`."',
        "hint = f\"{join('Run `tiering release`.')} See the manual.\"",
        'def f():\n    """Do it.\n\n    Examples:\n        tiering delete orders\n    """',
    ],
)
def test_a_fault_in_python_is_found(source):
    assert problems_in(python_texts("planted.py", source))


@pytest.mark.parametrize(
    ("kind", "content"),
    [
        ("page", "```sh\ntiering delete orders\n```"),
        ("page", "1. Then:\n   ```sh\n   tiering up && tiering untier a \\\n     --form 2024-01-01\n   ```"),
        ("page", "```sh\ncompose exec worker tiering gateway recal\n```"),
        ("page", "```console\n$ tiering sweep --all\nswept\n```"),
        ("page", "```console\n$ tiering sweep\nHINT: `tiering release a --forse`\n```"),
        ("page", "Then run\n`tiering untier`."),
        ("page", "The option `tiering restore --timelines` chooses one."),
        ("page", "| Fix | `tiering untier a b c` |"),
        ("file", "RAISE EXCEPTION 'no' USING HINT = 'Use `tiering delete`.';"),
        ("file", "<p>Run <code>tiering release {{ unit }} --force</code>.</p>"),
        ("file", "description: Run `tiering backups accept {{ $labels.store }}`."),
        ("file", 'command: [sh, -c, "true || exec tiering recover-compose --finnish"]'),
    ],
)
def test_a_fault_in_a_page_or_another_file_is_found(kind, content):
    assert problems_in([Text("planted", 1, "", kind, content)])


@pytest.mark.parametrize(
    "source",
    [
        'hint = "`tiering release` ends a quarantine."',
        'hint = f"Run `tiering release {unit} --force --reason TEXT`."',
        'hint = f"Run `tiering backup {store}` or `tiering scale apply --to {count}`."',
        'hint = "Run `tiering delete --help`."',
        'hint = "Storage tiering is paused."',
    ],
)
def test_a_mention_and_a_placeholder_are_no_faults(source):
    assert problems_in(python_texts("planted.py", source)) == []


@pytest.mark.parametrize(
    "hint",
    [
        "Run `tiering delete {name} --where CONDITION`.",
        "Run `tiering untier {name}`, and change them.",
        "Run `tiering withheld {name} --where true --drop`.",
        "Otherwise --accept-loss goes on without them.",
        "Then UPDATE the rows with SQL.",
    ],
)
def test_a_hint_that_changes_data_needs_a_row_with_a_test_that_exists(hint):
    texts = list(python_texts("planted.py", f'def refuse(name):\n    return f"{hint}"'))
    this_test = "tests/suites/hints/test_commands.py::test_every_command_parses"
    assert list(find_changing_places(texts)) == ["planted.py:refuse"]
    assert find_table_problems([Row("followed", "planted.py:refuse", this_test)], texts) == []
    assert find_table_problems([], texts)
    assert find_table_problems([Row("followed", "planted.py:refuse", f"{this_test}_not")], texts)
    assert find_table_problems([Row("untested", "planted.py:refuse", "")], texts)
    assert find_table_problems([Row("followed", "planted.py:refuse", this_test), Row("untested", "a.py:b", "x")], texts)
