"""Format numbers, sizes and times for output, and escape untrusted text for terminals, logs and Markdown.

Escaping only changes the characters that would have a special effect where the text is shown.
"""

from __future__ import annotations

import logging
import re
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from enum import StrEnum
from typing import Any

PROGRESS_LOGGER = "tiering.progress"
"""The name of the logger for progress messages. It is the only logger whose INFO messages the CLI prints."""

_UNSAFE = {"Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp"}
"""The Unicode categories that are escaped in output: control, format, surrogate, private, unassigned and separators."""

_JOINERS = "\u200c\u200d"
"""The zero-width joiners, which are not escaped. Some scripts and emoji need them, and they cannot reorder text."""

# Markdown's markup characters, and what its renderers turn into links automatically.
_MARKUP = re.compile(
    r"[\\`*\[\]<&|~$]|(?<=[a-zA-Z]):(?=//)|(?<=www)\.|@|^\s*[#+=>-]|^\s*\d+(?=[.)](?:\s|$))"
    r"|(?<!\w)_+|(?<!_)_+(?!\w)",  # underscores have no effect inside a word
    re.I,
)


class TimeStyle(StrEnum):
    """The output formats that `format_time` supports.

    The formats for IDs must never change, because they are used in the names of stored data.
    """

    MINUTE = "%Y-%m-%d %H:%MZ"
    SECOND = "%Y-%m-%d %H:%M:%SZ"
    SECOND_UTC = "%Y-%m-%d %H:%M:%S UTC"
    MICROSECOND = "%Y-%m-%d %H:%M:%S.%fZ"
    ID_SECOND = "%Y%m%dT%H%M%SZ"
    ID_MICROSECOND = "%Y%m%dT%H%M%S%fZ"


@dataclass(frozen=True, slots=True)
class Link:
    """A Markdown link, which `str()` renders as `[label](url)` and which is not escaped again. `url` must be
    percent-encoded.
    """

    label: str
    url: str

    def __str__(self) -> str:
        return f"[{markdown(self.label)}]({self.url})"


def plural(count: int, noun: str, nouns: str = "") -> str:
    """Write a count with its noun: `1 unit`, `1,200 units`. Give `nouns` if the plural is irregular."""
    return f"{count:,} {noun if count == 1 else nouns or f'{noun}s'}"


def abbreviate(names: Sequence[str], count_max: int = 5) -> str:
    """Join the first `count_max` names with commas, and add an ellipsis if there are more."""
    return ", ".join(names[:count_max]) + (", …" if len(names) > count_max else "")


def significant(value: float) -> str:
    """Write a number with three significant digits and no exponent: `0.0123`, `12.3`, `2,920`."""
    rounded = float(f"{value:.3g}")
    return f"{value:,.0f}" if abs(rounded) >= 1000 else f"{rounded:z.9f}".rstrip("0").rstrip(".")


def positional(value: float) -> str:
    """Write a float with every digit, and without an exponent unless it is extreme: `0.00001234`, `1e+30`."""
    return f"{Decimal(repr(value)):f}" if 1e-15 <= abs(value) < 1e16 else repr(value)


def format_time(at: datetime, style: TimeStyle = TimeStyle.MINUTE) -> str:
    """Write a time that is already in UTC: `2026-01-31 09:30Z`."""
    return at.strftime(style)


def format_bytes(count: int) -> str:
    """Write a size in decimal units: `512 B`, `12.3 MB`."""
    for prefix, size in (("G", 1e9), ("M", 1e6), ("k", 1e3)):
        if count >= size:
            return f"{count / size:,.1f} {prefix}B"
    return f"{count:,.0f} B"


def one_line(text: str) -> str:
    r"""Escape line breaks, terminal controls and direction overrides as Python does: `\n`, `\x1b`, `\u202e`."""
    if text.isprintable():
        return text
    return "".join(_escape_character(character) for character in text)


def lines(text: str) -> str:
    """Escape terminal control characters and other unsafe characters in text, but keep its line breaks."""
    return "\n".join(map(one_line, text.split("\n")))


def markdown(text: str) -> str:
    """Escape text so that Markdown renders it literally on one line, without markup, HTML or links."""
    escaped = _MARKUP.sub(_escape_markup, one_line(text))
    return f"&#32;{escaped[1:]}" if escaped.startswith(" ") else escaped  # four spaces would start a code block


def log_record(*fields: Any, **more: Any) -> logging.LogRecord:
    """Create a log record whose message is escaped; for `logging.setLogRecordFactory`."""
    return escape_record(logging.LogRecord(*fields, **more))


def escape_record(record: logging.LogRecord) -> logging.LogRecord:
    """Escape a record's message. A line break in an argument becomes a space. A traceback keeps its lines."""
    try:
        text = record.getMessage()
    except TypeError, ValueError, KeyError:
        return record  # the handler reports the malformed call
    safe_text = lines(text.replace("\n", " ") if record.args else text)
    if safe_text != text:  # otherwise keep the arguments, which some formatters read
        record.msg = safe_text
        record.args = None
    if record.exc_info:
        record.exc_text = lines(logging.Formatter().formatException(record.exc_info))
    return record


def _escape_character(character: str) -> str:
    if character in _JOINERS or unicodedata.category(character) not in _UNSAFE:
        return character
    return character.encode("unicode_escape").decode("ascii")


def _escape_markup(match: re.Match[str]) -> str:
    mark = match[0]
    if mark.startswith("_"):
        return "\\_" * len(mark)
    return f"{mark}\\" if mark[-1].isdigit() else f"{mark[:-1]}\\{mark[-1]}"
