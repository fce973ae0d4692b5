"""Find pages and sections of the Markdown manual that is installed with Tiering, for `tiering docs`."""

from __future__ import annotations

import re
from pathlib import Path

from tiering.launch import IS_INSTALLED, PROJECT
from tiering.process.moved_pages import MOVED_PAGES, MOVED_SECTIONS

DIRECTORY = Path(PROJECT, "docs")
CITATION = re.compile(r"`?(?<![\w/.-])docs/([a-z0-9/-]+)\.md(#[a-z0-9-]*)?`?")


def list_pages() -> dict[str, Path]:
    """Return a mapping from the name of each manual page, such as `runbooks/undo`, to its Markdown file."""
    return {file.relative_to(DIRECTORY).with_suffix("").as_posix(): file for file in sorted(DIRECTORY.rglob("*.md"))}


def find_pages(name: str, anchor: str) -> list[tuple[str, str]]:
    """Return the (page, anchor) pairs in the manual that match a page name, such as `undo` or `runbooks/undo`.

    Page names and anchors from earlier releases are redirected. If any matches are in the handbook, only those are
    returned.
    """
    pages = list_pages()
    known_names = [*pages, *MOVED_PAGES]
    names = [name] if name in known_names else [known for known in known_names if known.endswith(f"/{name}")]
    places = set()
    for old_name in names:
        page, _, default = MOVED_PAGES.get(old_name, old_name).partition("#")
        page, _, section = MOVED_SECTIONS.get(f"{old_name}#{anchor}", f"{page}#{anchor or default}").partition("#")
        if not section or find_section(pages[page].read_text(encoding="utf-8"), section):
            places.add((page, section))
        elif default:
            places.add((page, default))
    return sorted(place for place in places if place[0].startswith("handbook/")) or sorted(places)


def resolve_citations(text: str, is_installed: bool = IS_INSTALLED) -> str:
    """Replace paths such as `docs/runbooks/undo.md` in a message with the `tiering docs` command that prints the page.

    The text is unchanged when Tiering runs from a source checkout, where the paths exist.
    """

    def command_for(citation: re.Match[str]) -> str:
        is_page = citation[1] in MOVED_PAGES or (DIRECTORY / f"{citation[1]}.md").is_file()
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
