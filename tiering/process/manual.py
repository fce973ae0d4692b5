"""The manual's pages, which the wheel carries and `tiering docs` prints. Messages cite them by their paths."""

from __future__ import annotations

import re
from pathlib import Path

from tiering.launch import IS_INSTALLED, PROJECT

DIRECTORY = Path(PROJECT, "docs")
CITATION = re.compile(r"`?(?<![\w/.-])docs/([a-z0-9/-]+)\.md(#[a-z0-9-]*)?`?")


def list_pages() -> dict[str, Path]:
    """Return each page's file by its name, such as `runbooks/undo`."""
    return {file.relative_to(DIRECTORY).with_suffix("").as_posix(): file for file in sorted(DIRECTORY.rglob("*.md"))}


def resolve_citations(text: str, is_installed: bool = IS_INSTALLED) -> str:
    """Outside a checkout, replace each path of a page with the command that prints it."""

    def command_for(citation: re.Match[str]) -> str:
        is_page = (DIRECTORY / f"{citation[1]}.md").is_file()
        return f"`tiering docs {citation[1]}{citation[2] or ''}`" if is_page else citation[0]

    return CITATION.sub(command_for, text) if is_installed else text


def find_section(page: str, anchor: str) -> str:
    """Return the section with this anchor, including its subsections; empty if there is none."""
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
