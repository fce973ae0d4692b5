"""Tell the JSON of TradingAgents-CN from tables, by a file's name and first bytes."""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from tiering import errors
from tiering.ingest.files.formats import open_unpacked
from tiering.ingest.files.sheet import mapped
from tiering.ingest.platform.plan.exports import HEADS, collection_named
from tiering.ingest.platform.plan.routes import BECOMES

MANY = "*"
"""In the place of a collection's name: the file says which there are."""

HEAD_BYTES = 1 << 12
_HEAD = re.compile(r'\s*\{\s*"([^"]+)"\s*:\s*(\[)?')


def collections_in(paths: Sequence[Path], dataset: str, kind: str) -> dict[Path, str]:
    """Tell which files hold documents of the platform, and of which collection; the others are tables.

    Raises:
        BadArgument: some are, and some are not; or nothing tells what one is.
    """
    found = {path: _collection_in(path, dataset, kind) for path in paths}
    if any(found.values()) and (others := [path.name for path, collection in found.items() if not collection]):
        hint = "Load the platform's documents and your tables one after the other."
        raise errors.BadArgument("load", others[0], "it is a table, and other files are exports of the platform", hint)
    return {path: collection for path, collection in found.items() if collection}


def _collection_in(path: Path, dataset: str, kind: str) -> str:
    start = b""
    with suppress(errors.TieringError), mapped(path), open_unpacked(path) as stream:
        start = bytes(stream.read(HEAD_BYTES)).removeprefix(BOM_UTF8).lstrip()
    if start[:1] not in (b"{", b"["):
        return ""
    head = _HEAD.match(start.decode("utf-8", "replace"))
    if head and (head[1] in HEADS or (head[2] and head[1] in BECOMES)):
        return MANY
    return collection_named(path.name.partition(".")[0], dataset, kind)
