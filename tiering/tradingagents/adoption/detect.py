"""Recognise a JSON export of the application TradingAgents-CN by its file name and its first bytes.

Every `tiering load` runs this check. It is kept apart from exports.py, which loads the exports, so that the check does
not import the database drivers.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from tiering import errors
from tiering.ingest import map_file_errors, open_decompressed
from tiering.tradingagents.adoption.plan.routes import BARS, DATASET_OF

MANY = "*"
"""The placeholder that is used instead of a collection name for an export file with several collections."""

HEADS = ("export_info", "backup_id")
"""The first JSON keys that identify a TradingAgents-CN export or backup file with several collections."""

TABLES = ("index_bars", "financial_statements", "audit_log", "user_activity")
"""The datasets for which a JSON file is read as plain rows, unless it is clearly a TradingAgents-CN export."""


HEAD_BYTES = 1 << 12
_HEAD = re.compile(r'\s*\{\s*"([^"]+)"\s*:\s*(\[)?')


def collections_in(paths: Sequence[Path], dataset: str, kind: str) -> dict[Path, str]:
    """Map each file that is a TradingAgents-CN export to the collection it contains.

    The result is empty if all files contain plain rows.

    Raises:
        BadArgument: Exports are mixed with plain files, or the collection of an export is ambiguous.
    """
    by_path = {path: _collection_in(path, dataset, kind) for path in paths}
    if any(by_path.values()) and (tables := [path.name for path, collection in by_path.items() if not collection]):
        hint = "Load the exports and your tables with separate commands."
        raise errors.BadArgument(
            "load",
            tables[0],
            "this file is a plain table, but other files are exports of TradingAgents-CN, and the two kinds "
            "cannot be loaded together",
            hint,
        )
    return {path: collection for path, collection in by_path.items() if collection}


def _collection_in(path: Path, dataset: str, kind: str) -> str:
    start = b""
    with suppress(errors.TieringError), map_file_errors(path), open_decompressed(path) as stream:
        start = bytes(stream.read(HEAD_BYTES)).removeprefix(BOM_UTF8).lstrip()
    if start[:1] not in (b"{", b"["):
        return ""
    head = _HEAD.match(start.decode("utf-8", "replace"))
    if head and (head[1] in HEADS or (head[2] and head[1] in DATASET_OF)):
        return MANY
    return collection_named(path.name.partition(".")[0], dataset, kind)


def collection_named(stem: str, dataset: str, kind: str) -> str:
    """Work out which TradingAgents-CN collection a file was exported from, or return "" if it has plain rows.

    The option `--source-kind` is tried first, then the file name, and then the target dataset.

    Raises:
        BadArgument: Several collections are loaded into the dataset, and nothing shows which one this is.
    """
    if kind in DATASET_OF:
        return kind
    if stem in DATASET_OF and stem != BARS:
        return stem
    candidates = [name for name, target in DATASET_OF.items() if target == dataset and dataset not in TABLES]
    if len(candidates) > 1:
        hint = f"Name the file after its collection, or use --source-kind {' or '.join(candidates)}."
        raise errors.BadArgument(
            "load",
            stem,
            f"the file could come from several TradingAgents-CN collections that are loaded into {dataset}",
            hint,
        )
    return candidates[0] if candidates else ""
