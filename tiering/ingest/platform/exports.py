"""Load documents of TradingAgents-CN from its own JSON: they become what `tiering adopt` makes of its database.

A file is read whole before anything is written. It is an export or a backup with many collections, or one collection,
as a list or an object a line.
"""

from __future__ import annotations

import json
from collections.abc import Container, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from tiering import errors
from tiering.ingest.files.formats import open_unpacked
from tiering.ingest.files.json_text import JsonText
from tiering.ingest.files.sheet import mapped
from tiering.ingest.platform import record
from tiering.ingest.platform.copy import Result, bring, compare
from tiering.ingest.platform.detect import MANY
from tiering.ingest.platform.documents import NOT_SAME, Found
from tiering.ingest.platform.plan.exports import with_times
from tiering.ingest.platform.plan.routes import BECOMES
from tiering.ingest.platform.reading import Progress, open_reader
from tiering.ingest.platform.state import users_there
from tiering.ingest.platform.stores.exported import Exported, as_mongo_has_it
from tiering.stores.opening import Stores
from tiering.stores.temporary import temporary_directory


@contextmanager
def read_documents(stores: Stores, files: Mapping[Path, str], dataset: str, progress: Progress) -> Iterator[Exported]:
    """Read the files, and yield what is in them for one dataset, or for all, as the platform's database would have it.

    Raises:
        SchemaMismatch: one is not whole, or no such JSON; it is named with the line. Or there is nothing in them.
    """
    chosen = {name for name, becomes in BECOMES.items() if dataset in ("", becomes)}
    with (
        temporary_directory("tiering-load-", stores.scratch_dir) as private,
        closing(Exported(Path(private))) as exported,
    ):
        for path, collection in files.items():
            with mapped(path), open_unpacked(path) as stream:
                _read(JsonText(stream, path.name, "utf-8", json.JSONDecoder()), collection, chosen, exported, progress)
        if not exported.collections():
            there = f"; there are {', '.join(exported.left_out)}" if exported.left_out else ""
            cause = f"no documents for {dataset or 'any dataset'} are in it{there}"
            hint = "`tiering adopt survey` says what becomes of each collection."
            raise errors.SchemaMismatch("load", ", ".join(path.name for path in files), cause, hint)
        yield exported


def _read(text: JsonText, collection: str, chosen: Container[str], exported: Exported, progress: Progress) -> None:
    one = ((collection, line, value) for line, value in text.listed()) if collection != MANY else None
    for name, line, document in one or _many(text):
        progress(1, name)
        if name not in chosen:
            exported.left_out[name] += 1
            continue
        try:
            if not isinstance(document, dict):
                raise ValueError("no object with names")
            exported.add(name, with_times(name, as_mongo_has_it(document)))
        except ValueError as exc:
            text.line = line
            raise text.refused(f"no document of {name}: {exc}") from exc


def _many(text: JsonText) -> Iterator[tuple[str, int, Any]]:
    """Yield what is in the lists of a file, each with the list's name and the line."""
    depth = 0
    while (sign := text.peek(":")) in ("{", "}"):  # of the file, and of its `data`
        text.skip()
        depth += 1 if sign == "{" else -1
        while text.peek(":") == '"':
            name = str(text.value())
            begins = text.peek(":")
            if begins == "{" and name == "data":
                break
            if begins != "[":
                text.value()
                continue
            for line, value in text.listed():
                yield name, line, value
    if sign or depth:
        raise text.refused("no name of a collection" if sign else "the file ends too early")


def load(stores: Stores, exported: Exported, on_conflict: str, progress: Progress) -> Result:
    """Load documents that were read; `on_conflict` is about those that are there with other values.

    Raises:
        PermanentError: there are some, and it says "refuse"; nothing was loaded.
    """
    with record.alone(stores):
        reader = open_reader(exported, progress)
        reader = replace(reader, names={**users_there(stores), **reader.names}, is_part=True)
        if on_conflict == "refuse":
            found, _ = compare(stores, reader, progress)
            if different := {one.dataset: one.different for one in found if one.different}:
                listed = ", ".join(f"{count:,} of {name}" for name, count in different.items())
                hint = "Say --on-conflict skip or replace; nothing was loaded."
                raise errors.PermanentError("load", "documents", f"{listed} are there with other values", hint)
        wanted = NOT_SAME if on_conflict == "replace" else frozenset((Found.MISSING,))
        return bring(stores, reader, progress, wanted)
