"""Every page that the product cites can be printed by `tiering docs`. `make installed` checks that in the wheel."""

import json
from pathlib import Path

import pytest

from tiering.cli.commands import run
from tiering.process.manual import CITATION, resolve_citations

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
