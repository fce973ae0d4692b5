"""Every command block of every runbook is claimed by a test, and `pages.py` notices what goes wrong."""

import ast

import pytest

from tests.runbooks.pages import NOT_RUN, RUNBOOKS, Shell, commands, follows, sections, split
from tests.support.sources import sources

PAGES = sorted(file.stem for file in RUNBOOKS.glob("*.md"))


@pytest.fixture(scope="module")
def claims():
    found = set()
    for source in sources():
        if source.within("tests") and "@follows(" in source.text:
            for decorator in (one for function in source.functions for one in function.decorator_list):
                if isinstance(decorator, ast.Call) and ast.unparse(decorator.func) == "follows":
                    page, *headings = map(ast.literal_eval, decorator.args)
                    found |= {(page, heading) for heading in headings}
    return found


def test_every_command_block_is_claimed_by_a_test(claims):
    headings = [(page, heading) for page in PAGES for heading in sections(page)]
    printed = {place for place in headings if any(not command.is_excused for command in commands(*place))}
    unclaimed = sorted(printed - claims)
    assert not unclaimed, "run their commands in a test that says @follows(page, heading)"
    assert not claims - printed, "these headings have no commands any more"


def test_every_excuse_is_needed():
    texts = [command.text for page in PAGES for heading in sections(page) for command in commands(page, heading)]
    assert [start for start in NOT_RUN if not any(text.startswith(start) for text in texts)] == []


def test_blocks_are_split_into_commands():
    expected = ["a  # it's one", 'b "c\n  d"', "e \\\n  f", "g |\n  h", "i <<'SQL'\nit's\nSQL"]
    assert split("# only a comment\n\n" + "\n".join(expected) + "\n") == expected


def test_shell_keeps_its_state_and_fails_with_any_part_of_a_command(tmp_path):
    shell = Shell(tmp_path, prepared=False)
    shell.run("mkdir below && cd below; export A=1; B=2; alias say=echo")
    assert shell.run('say "$A" "$B" "$PWD"; env | grep -E "^[AB]="').out == f"1 2 {tmp_path}/below\nA=1\n"
    for failing in ("false; true", "false | true", "tiering no-such-command"):
        with pytest.raises(AssertionError, match="exited with"):
            shell.run(failing)


def test_claim_fails_if_a_command_was_not_run():
    with pytest.raises(AssertionError, match="did not run them"):
        follows("quarantine", "Diagnosis")(lambda: None)()
