"""A secret that is read from its source on each use, so that it can be rotated while the program runs."""

from __future__ import annotations

from collections.abc import Callable

from pydantic import SecretStr


class LiveSecret(SecretStr):
    """A `SecretStr` that calls `read` for its value each time. Equality compares the current values."""

    def __init__(self, read: Callable[[], str]) -> None:
        self._read = read

    @property
    def _secret_value(self) -> str:  # type: ignore[override]
        return self._read()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SecretStr) and self.get_secret_value() == other.get_secret_value()

    def __hash__(self) -> int:
        return hash(self.get_secret_value())


def part_of(secret: SecretStr, take: Callable[[str], str]) -> SecretStr:
    """Derive a secret from another one, such as the password from a URL. It follows rotations of the original."""
    return LiveSecret(lambda: take(secret.get_secret_value()))
