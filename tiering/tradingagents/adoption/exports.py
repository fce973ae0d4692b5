"""Load JSON exports of TradingAgents-CN, with the same conversions as `tiering adopt`.

A file is either an export or backup with several collections, or one collection as a JSON array or JSON Lines.
All files are parsed before anything is written.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from tiering import errors
from tiering.ingest import NOT_SAME, DocumentMatch, JsonText, map_file_errors, open_decompressed
from tiering.lifecycle import Operation, begin_operation
from tiering.model.text import plural
from tiering.stores.opening import Stores
from tiering.stores.temporary import temporary_directory
from tiering.tradingagents.adoption.api import install_targets
from tiering.tradingagents.adoption.detect import MANY
from tiering.tradingagents.adoption.plan.routes import DATASET_OF
from tiering.tradingagents.adoption.plan.values import parse_export_times
from tiering.tradingagents.adoption.reading import ConversionCounts, Progress, open_reader
from tiering.tradingagents.adoption.state import user_ids
from tiering.tradingagents.adoption.stores.exported import ExportedCollections, decode_extended_json
from tiering.tradingagents.adoption.sync import READ_ONLY, Result, sync


@contextmanager
def read_documents(
    stores: Stores, files: Mapping[Path, str], dataset: str, progress: Progress
) -> Iterator[ExportedCollections]:
    """Parse export files, and yield a source from which their documents can be read.

    Only documents that belong in `dataset` are included. An empty `dataset` selects all datasets.

    Raises:
        SchemaMismatch: a file is truncated or malformed (the error gives the line), or has no matching documents.
    """
    names = {name for name, target in DATASET_OF.items() if dataset in ("", target)}
    with (
        temporary_directory("tiering-load-", stores.scratch_dir) as directory,
        closing(ExportedCollections(Path(directory))) as exported,
    ):
        for path, collection in files.items():
            with map_file_errors(path), open_decompressed(path) as stream:
                text = JsonText(stream, path.name, "utf-8", json.JSONDecoder())
                exported.by_file[path] = _read_export(text, collection, names, exported, progress)
        if not exported.collections():
            suffix = f", only {', '.join(exported.left_out)}" if exported.left_out else ""
            cause = f"the export contains no documents for {dataset or 'any dataset'}{suffix}"
            hint = (
                "To see the target dataset of each collection, run `tiering adopt survey`. If the file is not an "
                "export of TradingAgents-CN, use --format json."
            )
            raise errors.SchemaMismatch("load", ", ".join(path.name for path in files), cause, hint)
        yield exported


def _read_export(
    text: JsonText, collection: str, names: Container[str], exported: ExportedCollections, progress: Progress
) -> set[str]:
    """Add a file's documents to `exported`, and return the names of the collections they were added to."""
    added_names = set()
    documents = ((collection, line, value) for line, value in text.read_items()) if collection != MANY else None
    for name, line, document in documents or _read_collections(text):
        progress(1, name)
        if name not in names:
            exported.left_out[name] += 1
            continue
        try:
            if not isinstance(document, dict):
                raise ValueError("expected a JSON object")
            exported.add(name, parse_export_times(name, decode_extended_json(document)))
        except ValueError as exc:
            text.line = line
            raise text.line_error(f"invalid {name} document: {exc}") from exc
        added_names.add(name)
    return added_names


def _read_collections(text: JsonText) -> Iterator[tuple[str, int, Any]]:
    """Yield the collection name, line and value of each document in a file with several collections."""
    depth = 0
    while (char := text.peek(":")) in ("{", "}"):  # braces of the top-level object and of its `data` member
        text.skip()
        depth += 1 if char == "{" else -1
        while text.peek(":") == '"':
            name = str(text.value())
            next_char = text.peek(":")
            if next_char == "{" and name == "data":
                break
            if next_char != "[":
                text.value()
                continue
            for line, value in text.read_items():
                yield name, line, value
    if char or depth:
        raise text.line_error("expected a collection name" if char else "the file is truncated")


def require_usable_documents(exported: ExportedCollections, counts: Sequence[ConversionCounts]) -> None:
    """Raise SchemaMismatch if any file contains only documents that could not be converted."""
    unusable = {count.collection: count for count in counts if 0 < count.documents <= count.set_aside.total()}
    for path, names in exported.by_file.items():
        if not names or not names <= unusable.keys():
            continue
        reasons = Counter[str]()
        for name in names:
            reasons.update(unusable[name].set_aside)
        details = ", ".join(f"{reason} ({number:,})" for reason, number in reasons.items())
        cause = f"the file was read as an export of TradingAgents-CN, and none of its documents is usable: {details}"
        hint = (
            "Nothing was loaded from this file. If it is not such an export, use --format json, "
            "which reads each object as a row. Then --map NAME=COLUMN can name its columns."
        )
        raise errors.SchemaMismatch("load", path.name, cause, hint)


def install_exported_datasets(stores: Stores, exported: ExportedCollections) -> None:
    """Create the tables and collections into which the exported TradingAgents-CN documents will be loaded."""
    targets = {DATASET_OF[info.name] for info in exported.collections()}
    install_targets(stores, [name for name in dict.fromkeys(DATASET_OF.values()) if name in targets])


def load_export(stores: Stores, exported: ExportedCollections, on_conflict: str, progress: Progress) -> Result:
    """Load the documents of a parsed TradingAgents-CN export into Tiering's datasets.

    `on_conflict` decides what happens to documents that already exist with different values.

    Raises:
        PermanentError: there are conflicts and `on_conflict` is "refuse". Nothing is loaded.
    """
    with begin_operation(stores, Operation.ADOPT):
        reader = open_reader(exported, progress)
        reader = replace(reader, names={**user_ids(stores), **reader.names}, is_partial=True)
        if on_conflict == "refuse":
            results, _ = sync(stores, reader, progress, READ_ONLY)
            if conflicts := {result.dataset: result.different for result in results if result.different}:
                counts = ", ".join(f"{plural(count, 'row')} in {name}" for name, count in conflicts.items())
                hint = (
                    "Use --on-conflict skip to keep the stored rows, or --on-conflict replace to overwrite them; "
                    "nothing was loaded."
                )
                raise errors.PermanentError(
                    "load",
                    "documents",
                    f"the export conflicts with {counts}, where the same keys have different values",
                    hint,
                )
        wanted = NOT_SAME if on_conflict == "replace" else frozenset((DocumentMatch.MISSING,))
        return sync(stores, reader, progress, wanted)
