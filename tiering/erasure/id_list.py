"""Parse a file that lists the IDs of people to erase, one per line, as saved by an editor or a spreadsheet.

Any doubtful line is rejected, because a misread ID would get an erasure certificate while the person's rows remain.
Error messages give the line number, and never the text of the line.
"""

from __future__ import annotations

import codecs
import re

_HEADER = re.compile(
    r"(user|person|people|customer|account|subject|member|client|tenant|用户)?[_-]?(u{0,2}id|name|e-?mail|名)?s?",
    re.IGNORECASE,
)
_DIGIT_OR_AT = re.compile(r"[\d@]")
_PROBLEMS = (
    (re.compile(r"[,;\t|]"), "has several columns"),
    (re.compile(r"^#|^sep=|\s"), "has a space, or is a comment"),
    (re.compile(r"""["“”`<>]|^['=]"""), "has a stray quote, markup or a formula"),
    (re.compile(r"^-?\d+(\.\d+)?E\+\d+$|^-?\d+\.0+$|^\d{1,3}([.']\d{3}){1,2}$", re.I), "is a formatted number"),
)


def parse_id_list(data: bytes) -> list[str]:
    """Parse a file with one user ID per line, and return the IDs without surrounding spaces or quotes.

    Raises:
        ValueError: The file is empty, is not valid text, or has a line that does not look like an ID.
    """
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        text = data.decode("utf-16" if is_utf16 else "utf-8-sig")
    except UnicodeDecodeError:
        raise ValueError("the file is not UTF-8 text. Save it as UTF-8, with one ID per line") from None
    names_by_line: dict[int, str] = {}
    for number, line in enumerate(text.splitlines(), 1):
        name = line.strip().strip(",;").strip()  # a spreadsheet writes empty cells too
        if len(name) > 1 and name[0] == name[-1] == '"':
            name = name[1:-1].strip()
        if name:
            names_by_line[number] = name
    names = list(names_by_line.values())
    if not names:
        raise ValueError("the file has no ID")
    header = names[0] if _has_header(names) else None
    for number, name in names_by_line.items():
        if problem := _find_problem(name, is_header=name == header):
            raise ValueError(f"line {number} {problem}. Write only IDs, one per line; give an unusual ID with --user")
    return names


def _has_header(names: list[str]) -> bool:
    """Return whether the first line of an ID list looks like a column header.

    A header is a common column name such as `user_id`, or the only line that has neither a digit nor an `@`.
    """
    plain_words = [name for name in names if not _DIGIT_OR_AT.search(name)]
    return bool(_HEADER.fullmatch(names[0])) or (len(names) > 1 and plain_words == names[:1])


def _find_problem(name: str, *, is_header: bool) -> str:
    for pattern, problem in _PROBLEMS:
        if pattern.search(name):
            return problem
    if not name.isprintable():
        return "has an invisible character, or is not UTF-8"
    return "looks like a header" if is_header else ""
