"""MkDocs hooks that make a site of pages that are written to be read in the repository."""

from __future__ import annotations

import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
LINK = re.compile(r"(?<=]\()(?!https?:|mailto:)[^)#\s]+")
LIST_ITEM = re.compile(r"(-|\d+\.) ")
REPOSITORY = "repository/"
"""Where the site has the files that are outside docs/."""
STYLE = ".md-grid { max-width: 80rem } .md-typeset td code { word-break: normal }"


def on_config(config: MkDocsConfig) -> None:
    """Derive the navigation from the sections of the index. A folder's own index stands for its pages."""
    config.nav = [{"Overview": "README.md"}]
    index = DOCS / "README.md"
    for section in index.read_text(encoding="utf-8").split("\n## ")[1:]:
        title, _, text = section.partition("\n")
        introduction, *parts = text.split("\n### ")
        entries: list[object] = [_navigation_entry(page) for page in _linked_paths(index, introduction)]
        for part in parts:
            entries.append({part.partition("\n")[0]: [_navigation_entry(page) for page in _linked_paths(index, part)]})
        config.nav.append(entries[0] if len(entries) == 1 else {title: entries})


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the files outside docs/ that pages link to. MkDocs reports the links to those that do not exist."""
    files.append(File.generated(config, "wide.css", content=STYLE))
    pending = list(DOCS.rglob("*.md"))
    while pending:
        page = pending.pop()
        for path in _linked_paths(page, page.read_text(encoding="utf-8")):
            if not path.exists() or files.get_file_from_path(_site_path(path)):
                continue
            inclusion = InclusionLevel.NOT_IN_NAV
            files.append(File.generated(config, _site_path(path), content=_content(path), inclusion=inclusion))
            if path.suffix == ".md":
                pending.append(path)


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Point the links at the site's files, and adapt the layout."""
    uri = page.file.src_uri
    source = ROOT / uri.removeprefix(REPOSITORY) if uri.startswith(REPOSITORY) else DOCS / uri
    if uri.startswith(("decisions/", "api/", REPOSITORY)):
        page.meta["search"] = {"boost": 0.3}  # the handbook and the runbooks come first

    def relink(link: re.Match[str]) -> str:
        target = _site_path((source.parent / link[0]).resolve())
        return posixpath.relpath(target, posixpath.dirname(uri) or ".")

    return adapt_layout(LINK.sub(relink, markdown))


def adapt_layout(markdown: str) -> str:
    """Add what Python-Markdown needs and GitHub does not: empty lines between blocks, and four spaces inside lists."""
    lines = []
    previous = ""
    is_code = False
    list_indent = 0
    for line in markdown.splitlines():
        if list_indent and line.startswith(" " * list_indent):
            line = "    " + line[list_indent:]
        if line.lstrip().startswith("```"):
            is_code = not is_code
        elif not is_code and line and not line.startswith(" "):
            if line.startswith("|"):  # only GitHub needs pipes escaped in a table's code
                line = re.sub(r"`[^`]*`", lambda code: code[0].replace("\\|", "|"), line)
            item = LIST_ITEM.match(line)
            begins_table = line.startswith("|") and not previous.startswith("|")
            if item or begins_table or previous.lstrip().startswith("```"):
                lines.append("")
            list_indent = item.end() if item else 0
        lines.append(line)
        previous = line
    return "\n".join(lines)


def _linked_paths(page: Path, text: str) -> list[Path]:
    return list(dict.fromkeys((page.parent / link).resolve() for link in LINK.findall(text)))


def _navigation_entry(page: Path) -> str | dict[str, list[str]]:
    if page.name != "README.md":
        return _site_path(page)
    text = page.read_text(encoding="utf-8")
    pages = [page, *(path for path in _linked_paths(page, text) if path.parent == page.parent)]
    return {text.splitlines()[0].removeprefix("# "): [_site_path(path) for path in pages]}


def _site_path(path: Path) -> str:
    if path.is_relative_to(DOCS):
        return (path / "README.md" if path.is_dir() else path).relative_to(DOCS).as_posix()
    return REPOSITORY + path.relative_to(ROOT).as_posix() + ("" if path.suffix == ".md" else ".txt")


def _content(path: Path) -> bytes:
    """Return a file's text, or a directory's listing. The byte order mark tells a browser the encoding."""
    if path.is_dir():
        text = "\n".join(file.relative_to(ROOT).as_posix() for file in sorted(path.glob("[!_.]*")))
    else:
        text = path.read_text(encoding="utf-8")
    return text.encode("utf-8-sig")
