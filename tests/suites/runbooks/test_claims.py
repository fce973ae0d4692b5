"""Every command block of every runbook is claimed by a test, and `pages.py` notices what goes wrong."""

import ast

import pytest

from tests.suites.runbooks.pages import NOT_RUN, RUNBOOKS, Shell, commands, follows, sections, split
from tests.suites.runbooks.transcripts import find_difference
from tests.support.sources import sources

PAGES = sorted(file.stem for file in RUNBOOKS.glob("*.md") if file.stem != "compose")
"""The runbook for Compose needs a container engine, so `make compose` follows it."""

HANDBOOK = sorted(f"../handbook/{file.stem}" for file in RUNBOOKS.glob("../handbook/*.md"))
PAGES_WITHOUT_COMMANDS = {"../handbook/is-it-for-you", "../handbook/questions"}
MAIN_PAGES = [*(page for page in HANDBOOK if page not in PAGES_WITHOUT_COMMANDS), "../tradingagents/quickstart"]
MOVES = """\
moves at 2026-11-22 09:41Z
unit  state  rows  size  seconds
orders/2024-01-01  COMMITTED  744  131.1 kB  0.669
held until 2024-03-01 00:00Z, total 17.00
"""


@pytest.fixture(scope="module")
def claims():
    found = set()
    for source in sources():
        if source.within("tests") and "@follows(" in source.text:
            for decorator in (one for function in source.functions for one in function.decorator_list):
                if isinstance(decorator, ast.Call) and ast.unparse(decorator.func) == "follows":
                    page, *headings = map(ast.literal_eval, decorator.args)
                    headings = headings or [heading for heading in sections(page) if commands(page, heading)]
                    found |= {(page, heading) for heading in headings}
    return found


def test_every_command_block_is_claimed_by_a_test(claims):
    headings = [(page, heading) for page in PAGES for heading in sections(page)]
    printed = {place for place in headings if any(not command.is_excused for command in commands(*place))}
    unclaimed = sorted(printed - claims)
    assert not unclaimed, "run their commands in a test that says @follows(page, heading)"
    empty = [place for place in claims if all(command.is_excused for command in commands(*place))]
    assert not empty, "these headings have no commands any more"


@pytest.mark.parametrize("page", MAIN_PAGES)
def test_a_main_page_shows_output_and_a_test_claims_it(page, claims):
    every = [command for heading in sections(page) for command in commands(page, heading)]
    shown = {(page, command.heading) for command in every if command.language == "console"}
    assert shown
    assert shown <= claims


@pytest.mark.parametrize("page", sorted(PAGES_WITHOUT_COMMANDS))
def test_the_other_pages_of_the_handbook_have_no_commands(page):
    assert [command for heading in sections(page) for command in commands(page, heading)] == []


def test_times_sizes_and_spacing_may_differ_from_the_page():
    printed = MOVES.replace("2026-11-22 09:41", "2031-01-02 00:00").replace("131.1 kB  0.669", "2 MB 1,200.000\n───")
    assert find_difference(MOVES, printed) is None
    assert find_difference("...\norders/2024-01-01 COMMITTED ...\n...", printed) is None


@pytest.mark.parametrize(
    ("shown", "printed"),
    [
        ("744", "7440"),
        ("COMMITTED", "FAILED"),
        ("01-01", "02-01"),
        ("03-01", "04-01"),
        ("17.00", "18.00"),
        ("131.1 kB", ""),
        ("moves", "Warning\nmoves"),
        ("held", "Warning\nheld"),
        ("17.00", "17.00\nWarning"),
    ],
)
def test_another_count_verdict_or_line_is_a_difference(shown, printed):
    assert find_difference(MOVES, MOVES.replace(shown, printed))


def test_omissions_do_not_excuse_another_order():
    assert find_difference("...\nb\n...\na\n...", "a\nb")


def test_a_page_that_shows_other_output_fails(tmp_path):
    (tmp_path / "page.md").write_text("# Count\n```console\n$ echo 7 \\\n  rows >&2\n7 rows\n```\n")
    shell = Shell(tmp_path, prepared=False)
    shell.follow(tmp_path / "page", "Count")
    with pytest.raises(AssertionError, match="not printed at its place: 7 rows"):
        shell.follow(tmp_path / "page", "Count", fill={"7": 8})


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
