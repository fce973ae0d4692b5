"""The command `docs`."""

from __future__ import annotations

from typing import Annotated

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import Json
from tiering.process import manual


def docs(
    page: Annotated[str, typer.Argument(help="A page's name or path, optionally with #section.")] = "",
    as_json: Json = False,
) -> None:
    """Print a page of the manual, or list the pages.

    The pages are Markdown, and are part of the installed package.

    Examples:
        tiering docs
        tiering docs runbooks/alerts#runfailed
    """
    pages = manual.list_pages()
    if not page:
        titles = {name: _title_of(file.read_text(encoding="utf-8")) for name, file in pages.items()}
        entries = [{"page": name, "title": title} for name, title in titles.items()]
        output.emit({"pages": entries}, as_json, output.Table("", ["page", "title"], titles.items()))
        return
    path, _, anchor = page.partition("#")
    page_name = path.lstrip("./").removeprefix("docs/").removesuffix(".md")
    names = [page_name] if page_name in pages else [name for name in pages if name.endswith(f"/{page_name}")]
    if len(names) != 1:
        hint = f"Choose one of: {', '.join(names)}." if names else "`tiering docs` lists the pages."
        raise errors.BadArgument("show", page, "several pages have this name" if names else "no such page", hint)
    text = pages[names[0]].read_text(encoding="utf-8").rstrip()
    if anchor and not (text := manual.find_section(text, anchor.lower())):
        raise errors.BadArgument("show", page, "no such section", f"`tiering docs {names[0]}` prints the whole page.")
    output.emit_text({"page": names[0], "text": text}, as_json, text)


def _title_of(text: str) -> str:
    return next((line.removeprefix("# ") for line in text.splitlines() if line.startswith("# ")), "")
