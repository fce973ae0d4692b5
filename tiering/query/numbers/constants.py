"""Decide which `_id`s a SQL constant stands for.

A number matches the numeric IDs with its value, as in MongoDB. A number in quotes, such as '3', matches the text "3"
or the number 3, and the statement is refused if it finds both. '"3"' matches only the text.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from decimal import Decimal

NUMBER = r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]{1,4})?"
"""A number as JSON writes it. A text such as '007' is not a number."""

_OBJECT_ID = re.compile(r"[0-9a-fA-F]{24}")
_DECIMAL_PREFIX = '{"$numberDecimal": "'


@dataclass(frozen=True, slots=True)
class IdConstants:
    """The constants that an `_id` is compared with, by their meaning.

    Attributes:
        texts: The stored texts that match.
        numbers: The digits of the constants that are numbers.
        quoted_numbers: The constants that can be a text or a number.
    """

    texts: tuple[str, ...]
    numbers: tuple[str, ...]
    quoted_numbers: tuple[str, ...]


def classify_constants(values: Iterable[object]) -> IdConstants:
    """Classify strings and numbers."""
    texts = []
    numbers = []
    quoted_numbers = []
    for value in values:
        if not isinstance(value, str):
            numbers.append(str(value))
        elif is_number_text(value):
            quoted_numbers.append(value)
        else:
            texts.append(stored_text(value))
    return IdConstants(tuple(texts), tuple(numbers), tuple(quoted_numbers))


def is_number_text(text: str) -> bool:
    """Return whether a string constant can be read as a number. An ObjectId may consist of digits, too."""
    return bool(re.fullmatch(NUMBER, text)) and not _OBJECT_ID.fullmatch(text)


def stored_text(text: str) -> str:
    """Remove the double quotes that mark a constant such as '"3"' as text."""
    return text[1:-1] if text[:1] == text[-1:] == '"' and is_number_text(text[1:-1]) else text


def list_candidate_ids(constants: IdConstants) -> tuple[str, ...]:
    """List the `_id`s, as stored text, that MongoDB must look up to find every match and every text like a match.

    MongoDB compares numbers by value, so one type is enough for a whole number. A fraction such as 0.1 has different
    values as a double and as a decimal.
    """
    ids = list(constants.texts)
    for digits in (*constants.numbers, *constants.quoted_numbers):
        ids += [digits, f'{_DECIMAL_PREFIX}{digits}"}}']
        if Decimal(float(digits)) != Decimal(digits):
            ids.append(f'{{"$numberDouble": "{float(digits)!r}"}}')
    return tuple(ids)


def stands_for_value(stored_id: str) -> bool:
    """Return whether an ID from `list_candidate_ids` stands for all the spellings of a number."""
    return stored_id.startswith(_DECIMAL_PREFIX)
