"""Hold the value loaded after a cache miss, so that every waiting caller gets an independent copy."""

from __future__ import annotations

import copy
from typing import Any

from tiering import errors
from tiering.access.codec import decode, encode_exactly


class LoadedValue:
    """A value that was loaded after a cache miss, encoded for the cache.

    Copies are decoded from the encoded payload, so they equal what a later cache hit returns.

    Attributes:
        payload: The encoded value. It is empty if the value is None, and None if the value cannot be cached.
        problem: The reason why the value cannot be cached, if any.
    """

    __slots__ = ("_uncached", "payload", "problem")

    def __init__(self, value: Any) -> None:
        self._uncached = None
        self.problem = ""
        try:
            self.payload: bytes | None = b"" if value is None else encode_exactly(value)
        except errors.PermanentError as exc:
            self._uncached = value
            self.payload = None
            self.problem = f"{exc.subject}: {exc.cause}"

    def copy(self) -> Any:
        """Return a copy that the caller may change."""
        return decode(self.payload) if self.payload else _copy_value(self._uncached)


def _copy_value(value: Any) -> Any:
    """Copy deeply, but share the members that Python cannot copy, such as asyncpg's records."""
    try:
        return copy.deepcopy(value)
    except TypeError, RuntimeError, copy.Error:
        if type(value) is dict:
            return {name: _copy_value(member) for name, member in value.items()}
        if type(value) in (list, tuple):
            return type(value)(map(_copy_value, value))
        return value
