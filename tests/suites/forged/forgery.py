"""Generic ways to forge stored objects.

The forger can write to the store and knows the key. Hashes and authentication tags are recomputed, so only the sizes,
counts and types that the bytes declare are wrong.
"""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

SEED = 20261218
NOW = datetime(2026, 12, 18, tzinfo=UTC)

Forge = Callable[[random.Random], bytes]


@dataclass(frozen=True)
class Kind:
    """A kind of stored thing: a real one, ways to forge it, and its reader."""

    real: bytes
    forge: tuple[Forge, ...]
    read: Callable[[bytes], object]


def cut(real: bytes, least: int = 1) -> Forge:
    """End in the middle."""
    return lambda chance: real[: chance.randrange(least, len(real) - 1)]


def large(chance: random.Random) -> int:
    """State a number that nothing here has."""
    return int(chance.choice((2**40, 2**48, 2**62))) + chance.randrange(2**20)


# -- JSON ---------------------------------------------------------------------------------------------------------


def forged_json(real: bytes, *numbers: str) -> tuple[Forge, ...]:
    """Forge a JSON text: deep, full, of other types, and with large numbers in the fields of these names."""

    def fields(value: Any) -> Iterator[tuple[Any, Any]]:
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield value, key
            if isinstance(inner, dict | list):
                yield from fields(inner)

    def inflated(chance: random.Random) -> bytes:
        told = json.loads(real)
        holder, key = chance.choice([(holder, key) for holder, key in fields(told) if key in numbers])
        holder[key] = chance.choice((1, -1)) * large(chance)
        return json.dumps(told).encode()

    def deep(chance: random.Random) -> bytes:
        depth = chance.randrange(5_000, 1_000_000)
        return b"[" * depth + b"]" * depth

    def full(chance: random.Random) -> bytes:
        return b'{"objects": [' + chance.choice((b"[],", b"{},", b'{"":0},')) * chance.randrange(2**20, 2**22) + b"0]}"

    def other(chance: random.Random) -> bytes:
        return bytes(chance.choice((b"[]", b"0", b"null", b'"text"', b"{}", b'{"objects": 1}', b"1e999999999")))

    return (cut(real), deep, full, other, *([inflated] if numbers else []))
