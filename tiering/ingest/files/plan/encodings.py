"""Help the user choose the right encoding for an imported text file that is not UTF-8.

An encoding such as cp1252 accepts nearly any bytes, so a wrong one garbles text without an error. The advice therefore
shows how each encoding reads the file.
"""

from __future__ import annotations

import re
from contextlib import suppress

CANDIDATES = ("cp1252", "gb18030", "big5", "cp932", "cp949", "cp1251")
EXAMPLE_CHARACTERS = 24
MIXED_REMEDY = "Correct that line. Other lines are UTF-8, and any other encoding would garble their text"

_SPECIAL = re.compile(r"[^\x00-\x7f]")


def find_invalid_line(data: bytes) -> int | None:
    """Return the number of the first invalid line in text that is mostly UTF-8.

    Return None if all lines are valid UTF-8, or if most non-ASCII lines are not.
    """
    invalid_numbers = []
    valid_count = 0
    for number, line in enumerate(data.splitlines(), 1):
        if line.isascii():
            continue
        try:
            line.decode()
            valid_count += 1
        except UnicodeDecodeError:
            invalid_numbers.append(number)
    return invalid_numbers[0] if 0 < len(invalid_numbers) <= valid_count else None


def suggest_encodings(data: bytes) -> str:
    """Return an error hint that shows how each candidate encoding would decode the first non-ASCII text."""
    line = next((line for line in data.splitlines() if not line.isascii()), b"")
    readings = []
    for encoding in CANDIDATES:
        with suppress(UnicodeDecodeError):
            text = line.decode(encoding)
            if special := _SPECIAL.search(text):
                begin = max(0, special.start() - EXAMPLE_CHARACTERS // 4)
                readings.append(f"--encoding {encoding} reads {text[begin : begin + EXAMPLE_CHARACTERS]!r}")
    remedy = (
        "Save the file as UTF-8, or name its encoding with --encoding. A wrong encoding garbles text without an error"
    )
    return f"{remedy}, so choose one that reads correctly: {'; '.join(readings)}" if readings else remedy
