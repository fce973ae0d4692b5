"""Every page that the product cites can be printed by `tiering docs`. `make installed` checks that in the wheel."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.suites.upgrade.releases import RELEASES
from tiering.cli.commands import run
from tiering.process.manual import CITATION, resolve_citations
from tiering.process.moved_pages import MOVED_SECTIONS

ROOT = Path(__file__).parents[2]


def test_every_cited_page_and_section_is_printed(capsys):
    files = [
        file for package in ("tiering", "tasks", "flows", "deployments") for file in (ROOT / package).rglob("*.py")
    ]
    cited = {found[0].strip("`") for file in files for found in CITATION.finditer(file.read_text(encoding="utf-8"))}
    assert len(cited) > 30
    for path in sorted(cited):
        command = resolve_citations(path, is_installed=True)
        assert command.startswith("`tiering docs "), f"{path} does not exist"
        assert run(command.strip("`").split()[1:]) == 0, path
        assert capsys.readouterr().out.strip()


@pytest.mark.parametrize("release", RELEASES[3:])  # `tiering docs` came with the fourth release
def test_the_pages_of_a_release_and_the_sections_that_it_cited_are_printed(release, capsys):
    def git(*arguments):
        return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).split()

    pages = [path for path in git("ls-tree", "-r", "--name-only", release, "docs") if path.endswith(".md")]
    names = [Path(page).stem for page in pages]
    # Since 0.7.0, two pages have each of these names, and the command asks which is meant.
    short_names = {name for name in names if names.count(name) == 1} - {"compose", "recovery"}
    sections = set(git("grep", "-ohE", r"docs/[a-z/-]+\.md#[a-z0-9-]+", release, "--", "tiering", "infra"))
    assert sections
    assert [path for path in (*pages, *short_names, *sections) if run(["docs", path]) != 0] == []


def test_a_moved_section_is_printed_from_its_new_page(capsys):
    for old, new in MOVED_SECTIONS.items():
        assert run(["docs", old, "--json"]) == 0, old
        assert json.loads(capsys.readouterr().out)["page"] == new.partition("#")[0]


@pytest.mark.parametrize(
    ("old", "heading"),
    [("reference/untier", "## Bringing rows back"), ("untier#withheld-rows", "### Withheld rows")],
)
def test_a_page_that_was_merged_into_another_is_printed_from_there(old, heading, capsys):
    assert run(["docs", old, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["text"].startswith(f"{heading}\n")


def test_section_ends_at_the_next_heading(capsys):
    assert run(["docs", "docs/runbooks/alerts.md#RunFailed", "--json"]) == 0
    text = json.loads(capsys.readouterr().out)["text"]
    assert text.startswith("## RunFailed\n\nA run of")
    assert "RunCrashed" not in text


@pytest.mark.parametrize("page", ["nothing", "../README.md/..", "../CONTRIBUTING", "runbooks/undo#nothing"])
def test_unknown_page_is_a_bad_argument(page):
    assert run(["docs", page]) == 2


def test_only_citations_of_the_manual_are_replaced():
    others = "/srv/docs/runbooks/undo.md, docs/theirs.md and https://example.com/docs/upgrading.md"
    text = f"See `docs/runbooks/undo.md`, not {others}."
    assert resolve_citations(text, is_installed=True) == f"See `tiering docs runbooks/undo`, not {others}."
    assert resolve_citations(text, is_installed=False) == text
