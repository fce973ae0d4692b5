"""Read the gateway's stubs and the progress of `tiering adopt`, as earlier releases stored them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any


def read_stub_manifest[Manifest](
    stub: Mapping[str, bytes], unpack: Callable[[bytes], Manifest], build_from_refs: Callable[[bytes], Manifest]
) -> Manifest:
    """Return a stub's manifest. Release 0.3.0 wrote none and kept the field `refs` for good, so it is built from that.

    Such a manifest has no times of saving, and names each copy by its hash.
    """
    return unpack(stub["manifest"]) if "manifest" in stub else build_from_refs(stub["refs"])


def convert_watermark(watermark: Mapping[str, Any]) -> dict[str, Any]:
    """Add the keys that the first watermarks lack, with the values that stand for "unknown"."""
    return {"total": None, "recent_hash": "", **watermark}


def list_adopted_databases(marks: Mapping[str, Iterable[str]]) -> set[str]:
    """Return the databases that were being copied, from each collection's watermarks by database.

    Releases before 0.7.0 recorded no roles of databases, so only the watermarks name them.
    """
    return set[str]().union(*marks.values())
