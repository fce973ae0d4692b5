"""Object keys in the lake: Hive-style paths, which any engine understands, and content-hashed file names."""

from __future__ import annotations

from tiering.model import Span, Unit


def lake_key(unit: Unit, length: Span, sha256: str) -> str:
    """Return the object key of a unit's file: `lake/market_bars/year=2024/month=01/20240105-g1-<hash>.parquet`.

    With the hash, a key always means the same content. A repeated write is harmless, and a write whose outcome is
    unknown can be checked by reading.
    """
    path = f"year={unit.begin:%Y}"
    if length.months < 12:
        path += f"/month={unit.begin:%m}"
    return f"lake/{unit.dataset}/{path}/{unit.slug}-g{unit.generation}-{sha256[:16]}.parquet"
