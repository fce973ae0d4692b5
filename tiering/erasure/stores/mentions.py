"""Search bytes or a column's values for the IDs of many people at once.

This is the bulk version of `DataSubject.is_mentioned_in`.
"""

from __future__ import annotations

import mmap
import string
from collections import Counter
from collections.abc import Iterator, Sequence
from enum import Enum, auto

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from tiering.erasure.plan import SHORT_NAME_BYTES_MAX, DataSubject
from tiering.erasure.stores.name_kernel import NameIndex

WINDOW_BYTES = 1 << 20
"""The number of bytes that are searched at a time, which limits the memory used for matches and mapped files."""

_IS_WORD_BYTE = np.isin(np.arange(256), list(f"{string.ascii_letters}{string.digits}_".encode()))
_QUOTE = ord('"')

Numbers = NDArray[np.int64]


class MatchRule(Enum):
    """How an ID must occur to count as a match: as a whole value, as a word, or as any substring.

    A short ID always has to match as a `VALUE`, meaning that it is the entire value or is in quotes.
    """

    VALUE = auto()
    WORD = auto()
    SUBSTRING = auto()


class MentionFinder:
    """Searches data for the IDs of several people, in both text and binary form. It is thread-safe.

    Attributes:
        forms: Maps each byte string to search for to the people whom it identifies. ASCII letters are in lower case if
            the search ignores case.
        binary_forms: The binary encodings of the IDs, which count as a match whatever surrounds them.
    """

    def __init__(self, people: Sequence[DataSubject]) -> None:
        self.people = people
        self.ignores_case = any(person.ignores_case for person in people)
        self.forms: dict[bytes, set[DataSubject]] = {}
        self.binary_forms: set[bytes] = set()
        for person in people:
            self.binary_forms.update(map(self.fold_case, person.binary_forms))
            for form in (*map(str.encode, person.text_forms), *person.binary_forms):
                self.forms.setdefault(self.fold_case(form), set()).add(person)
        self._owners = list(self.forms.values())
        self._index = NameIndex(list(self.forms))
        self._lengths = np.array([len(form) for form in self.forms])
        self._overlap_bytes = max(map(len, self.forms))
        self._is_short = self._lengths <= SHORT_NAME_BYTES_MAX
        self._is_binary = np.array([form in self.binary_forms for form in self.forms])

    def fold_case(self, data: bytes | pa.Buffer) -> bytes | pa.Buffer:
        """Return the data in lower case if the search ignores case, and otherwise unchanged."""
        return bytes(data).lower() if self.ignores_case else data

    def has_any_name(self, data: bytes | pa.Buffer) -> bool:
        """Return whether any of the people's IDs occurs in the data, even as part of a longer word."""
        return any(self._find_occurrences(data))

    def find_people(self, value: bytes | mmap.mmap, *, skips_short: bool = False) -> set[DataSubject]:
        """Return the people whose ID occurs in a value.

        Set `skips_short` for compressed data, in which short IDs occur by chance.
        """
        people: set[DataSubject] = set()
        for _, numbers in self._find_mentions(value, np.array([0, len(value)]), MatchRule.WORD):
            for number in np.unique(numbers):
                if not (skips_short and self._is_short[number]):
                    people |= self._owners[number]
        return people

    def find_names(self, value: bytes) -> set[str]:
        """Return the IDs of the people who are mentioned in a value."""
        return {person.name for person in self.find_people(value)}

    def count_values(self, column: pa.Array, rule: MatchRule = MatchRule.WORD) -> Counter[DataSubject]:
        """Count, for each person, how many values of an Arrow string or binary array contain that person's ID."""
        if column.null_count == len(column):
            return Counter()
        _, offset_buffer, data = column.buffers()
        offsets = np.frombuffer(offset_buffer, np.int32, len(column) + 1, 4 * column.offset).astype(np.int64)
        if offsets[0] == offsets[-1]:
            return Counter()
        mentions: set[tuple[int, DataSubject]] = set()
        for rows, numbers in self._find_mentions(data[offsets[0] : offsets[-1]], offsets - offsets[0], rule):
            for row, number in zip(rows.tolist(), numbers.tolist(), strict=True):
                mentions.update((row, person) for person in self._owners[number])
        return Counter(person for _, person in mentions)

    def _find_mentions(
        self, data: bytes | mmap.mmap | pa.Buffer, offsets: Numbers, rule: MatchRule
    ) -> Iterator[tuple[Numbers, Numbers]]:
        """Search concatenated values for the people's IDs, and yield the matches that satisfy `rule`.

        `offsets` are the boundaries of the values within `data`. Matches come as pairs of parallel arrays: the indexes
        of the values, and the indexes of the matching IDs in `forms`.
        """
        for starts, numbers in self._find_occurrences(data):
            ends = starts + self._lengths[numbers]
            rows = np.searchsorted(offsets, starts, side="right") - 1
            is_first = starts == offsets[rows]
            is_last = ends == offsets[rows + 1]
            before = np.where(is_first, 0, np.frombuffer(data, np.uint8).take(starts - 1, mode="clip"))
            after = np.where(is_last, 0, np.frombuffer(data, np.uint8).take(ends, mode="clip"))
            is_mention = (is_first & is_last) | ((before == _QUOTE) & (after == _QUOTE)) | self._is_binary[numbers]
            if rule is MatchRule.WORD:
                is_mention |= ~(self._is_short[numbers] | _IS_WORD_BYTE[before] | _IS_WORD_BYTE[after])
            elif rule is MatchRule.SUBSTRING:
                is_mention |= ~self._is_short[numbers]
            is_mention &= ends <= offsets[rows + 1]
            yield rows[is_mention], numbers[is_mention]

    def _find_occurrences(self, data: bytes | mmap.mmap | pa.Buffer) -> Iterator[tuple[Numbers, Numbers]]:
        """Find every occurrence of the people's IDs in the data, whatever surrounds it.

        Results come as pairs of parallel arrays: the byte offsets, and the indexes of the IDs in `forms`. The data is
        searched in overlapping windows, so an occurrence can be yielded twice.
        """
        for begin in range(0, len(data), WINDOW_BYTES):
            window = data[begin : begin + WINDOW_BYTES + self._overlap_bytes]
            matches = self._index.find(np.frombuffer(self.fold_case(window), np.uint8))
            if len(matches):
                yield matches[:, 0] + begin, matches[:, 1]
            if isinstance(data, mmap.mmap):
                data.madvise(mmap.MADV_DONTNEED)
