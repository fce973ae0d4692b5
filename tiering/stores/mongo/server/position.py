"""A data class for a position in MongoDB's oplog: a time in seconds, and a counter within that second."""

from __future__ import annotations

from dataclasses import dataclass

INCREMENT_MAX = 2**32 - 1


@dataclass(frozen=True, slots=True, order=True)
class OplogPosition:
    """An oplog timestamp: seconds since 1970 and a counter within the second."""

    seconds: int
    increment: int

    def __str__(self) -> str:
        return f"{self.seconds},{self.increment}"

    @classmethod
    def parse(cls, text: str) -> OplogPosition:
        """Parse an oplog position written as `seconds,increment`. Raise ValueError for any other text."""
        seconds, comma, increment = text.partition(",")
        if not (comma and seconds.isdecimal() and increment.isdecimal()):
            raise ValueError(f"not seconds,increment: {text!r}")
        return cls(int(seconds), int(increment))

    @property
    def following(self) -> OplogPosition:
        """The smallest position after this one."""
        if self.increment < INCREMENT_MAX:
            return OplogPosition(self.seconds, self.increment + 1)
        return OplogPosition(self.seconds + 1, 0)

    @property
    def preceding(self) -> OplogPosition:
        """The largest position before this one."""
        if self.increment:
            return OplogPosition(self.seconds, self.increment - 1)
        return OplogPosition(self.seconds - 1, INCREMENT_MAX)
