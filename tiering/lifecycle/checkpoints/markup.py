"""Convert the content blocks that Great Expectations' renderers produce to HTML.

This replaces Great Expectations' Jinja templates, which load scripts from other hosts and leave some text unescaped.
Here every string is escaped, including Markdown. The output contains only the tags in `_TAGS`, and no attribute except
`class`.
"""

from __future__ import annotations

import html
import re
from collections.abc import Iterable, Mapping
from typing import Any

from tiering.model.text import lines

_TAGS = frozenset(("span", "strong", "code", "i", "p", "div", "h5", "h6"))
_PARAMETER = re.compile(r"\$(?:(\w+)|\{(\w+)\})")


def escape_text(value: object) -> str:
    """Escape a value for an HTML element or a quoted attribute. Control characters are shown as escapes."""
    return html.escape(lines(str(value)))


def render_block(block: Any) -> str:
    """Convert a Great Expectations content block (as JSON), a list of such blocks, or a plain value to HTML."""
    if isinstance(block, list):
        return "".join(map(render_block, block))
    kind = block.get("content_block_type") if isinstance(block, Mapping) else None
    if kind is None:
        return _render_value("null" if block is None else block)
    headers = "".join(render_block(block[key]) for key in ("header", "subheader") if block.get(key))
    match kind:
        case "string_template":
            return _render_template(block["string_template"])
        case "table":
            rows = [map(render_block, row) for row in block["table"]]
            return headers + render_table(block.get("header_row") or (), rows)
        case "collapse":
            summary = render_block(block["collapse_toggle_link"])
            return f"<details><summary>{summary}</summary>{render_block(block['collapse'])}</details>"
        case "markdown":
            return _render_value(block["markdown"])
        case "graph":
            return f'{headers}<p class="text-muted">Charts are not shown.</p>'
    parts = block.get("text") or block.get("bullet_list") or block.get("content_blocks") or ()
    return headers + "".join(f"<div>{render_block(part)}</div>" for part in parts)


def render_table(headers: Iterable[Any], rows: Iterable[Iterable[str]], classes: str = "") -> str:
    """Build an HTML table. The cells of `rows` must already be HTML."""
    head = "".join(f"<th>{render_block(cell)}</th>" for cell in headers)
    body = "".join(map(_render_row, rows))
    parts = f"<thead><tr>{head}</tr></thead><tbody>{body}</tbody>"
    return f'<div class="scroll"><table class="{classes}">{parts}</table></div>'


def _render_row(cells: Iterable[str]) -> str:
    content = "".join(f"<td>{cell}</td>" for cell in cells)
    return f"<tr>{content}</tr>"


def _render_value(value: object) -> str:
    return f'<span class="value">{escape_text(value)}</span>'


def _render_template(template: Mapping[str, Any]) -> str:
    """Render a Great Expectations string template as HTML. A `$name` inside a parameter's value is not substituted
    again.
    """
    styling = template.get("styling") or {}
    parameters = template.get("params") or {}

    def substitute(match: re.Match[str]) -> str:
        name = match[1] or match[2]
        if name not in parameters:
            return match[0]
        value = parameters[name]
        if name == "formatted_json":  # the only parameter that a renderer has made HTML
            value = html.unescape(re.sub("</?pre>", "", value))
        style = (styling.get("params") or {}).get(name) or styling.get("default") or {}
        return _render_element(style.get("tag"), style, escape_text(value))

    source = str(template.get("template") or "")
    if parameters:  # without any, the template is a user's text, such as a description
        source = source.replace("<br>", "\n")
    content = _PARAMETER.sub(substitute, escape_text(source.strip("\n"))).replace("\n", "<br>")
    return _render_element(template.get("tag"), styling, content)


def _render_element(tag: object, styling: Mapping[str, Any], content: str) -> str:
    name = tag if tag in _TAGS else "span"
    return f'<{name} class="{escape_text(" ".join(styling.get("classes") or ()))}">{content}</{name}>'
