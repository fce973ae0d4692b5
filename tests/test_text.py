"""Escaped text renders unchanged and has no effect; checked against a Markdown parser with hostile and random text."""

from __future__ import annotations

import html
import re
import unicodedata

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from markdown_it import MarkdownIt

from tiering.model.text import lines, markdown, one_line

HOSTILE = (
    '<img src="http://127.0.0.1/x">',
    "[minutes](http://127.0.0.1/x)",
    "[js](javascript:alert(1))",
    "![x](http://127.0.0.1/x)",
    "http://127.0.0.1 www.x.test a@x.test",
    "# head",
    "1. one",
    "- item",
    "    code",
    "a | b",
    "_it_ *is* **bold** ~~gone~~ `code`",
    "__init__ ___all___ a__ __b__c__",
    "&lt;b&gt;",
    "\\[x\\](y)",
    "line\n# head",
    "\x1b]0;title\x07\x1b[31mred",
    "\u202egnp.exe",
    "[/x] \\[bold]x",
    "=SUM(A1:A9)",
    "> quote",
    "===",
    "```",
)
MARKS = st.text(alphabet="ab1 \\`*_{}[]()<>#+-.!|&~$:/@=\n\t\x1b\u202ehttpw&;", max_size=40)


def read(text: str) -> str:
    """Render Markdown as a browser would: a paragraph's text, with whitespace collapsed."""
    page = MarkdownIt("commonmark").enable("table").enable("strikethrough").render(text)
    assert not re.sub(r"</?p>", "", page).count("<"), page
    return " ".join(html.unescape(re.sub(r"</?p>\n?", "", page)).split())


@pytest.mark.parametrize("text", HOSTILE)
def test_hostile_text_is_shown_as_it_is(text: str) -> None:
    assert read(markdown(text)) == " ".join(one_line(text).split())
    assert not re.search(r"https?://|www\.", markdown(text)), "readers make links of these by themselves"


@pytest.mark.slow
@settings(max_examples=500, deadline=None)
@given(MARKS | st.text(max_size=20))
def test_any_text_is_shown_as_it_is(text: str) -> None:
    assert read(markdown(text)) == " ".join(one_line(text).split())


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.text(max_size=20))
def test_no_character_acts_on_a_terminal(text: str) -> None:
    acting = {c for c in lines(text) if not c.isprintable() and unicodedata.category(c) != "Zs"}
    assert acting <= set("\n\u200c\u200d")
    assert "\n" not in one_line(text)


@pytest.mark.slow
@pytest.mark.parametrize(
    "text", ["market_bars/2026-09-08", "苹果公司 übernimmt", "می‌خواهم", "👩‍💻", "3.5 % of 1,200", "a/b-c (d__e)"]
)
def test_ordinary_text_stays_as_it_is(text: str) -> None:
    assert (one_line(text), markdown(text)) == (text, text)
