"""Find pages and sections of the Markdown manual that is installed with Tiering, for `tiering docs`."""

from __future__ import annotations

import re
from pathlib import Path

from tiering.launch import IS_INSTALLED, PROJECT

DIRECTORY = Path(PROJECT, "docs")
CITATION = re.compile(r"`?(?<![\w/.-])docs/([a-z0-9/-]+)\.md(#[a-z0-9-]*)?`?")


def list_pages() -> dict[str, Path]:
    """Return a mapping from the name of each manual page, such as `runbooks/undo`, to its Markdown file."""
    return {file.relative_to(DIRECTORY).with_suffix("").as_posix(): file for file in sorted(DIRECTORY.rglob("*.md"))}


def find_pages(name: str, anchor: str) -> list[tuple[str, str]]:
    """Return the (page, anchor) pairs in the manual that match a page name, such as `undo` or `runbooks/undo`.

    If any matches are in the handbook, only those are returned.
    """
    pages = list_pages()
    names = [name] if name in pages else [page for page in pages if page.endswith(f"/{name}")]
    places = [
        (page, anchor) for page in names if not anchor or find_section(pages[page].read_text(encoding="utf-8"), anchor)
    ]
    return sorted(place for place in places if place[0].startswith("handbook/")) or sorted(places)


def resolve_citations(text: str, is_installed: bool = IS_INSTALLED) -> str:
    """Replace paths such as `docs/runbooks/undo.md` in a message with the `tiering docs` command that prints the page.

    The text is unchanged when Tiering runs from a source checkout, where the paths exist.
    """

    def command_for(citation: re.Match[str]) -> str:
        is_page = (DIRECTORY / f"{citation[1]}.md").is_file()
        return f"`tiering docs {citation[1]}{citation[2] or ''}`" if is_page else citation[0]

    return CITATION.sub(command_for, text) if is_installed else text


def find_section(page: str, anchor: str) -> str:
    """Return the section of a Markdown page that has the given anchor, with its subsections, or "" if there is none."""
    section: list[str] = []
    depth = 0
    is_code = False
    for line in page.splitlines():
        is_code ^= line.startswith("```")
        heading = None if is_code else re.fullmatch(r"(#+) (.*)", line)
        if heading and section and len(heading[1]) <= depth:
            break
        if heading and not section and re.sub(r"[^\w -]", "", heading[2]).lower().replace(" ", "-") == anchor:
            depth = len(heading[1])
        if depth:
            section.append(line)
    return "\n".join(section).rstrip()
