"""Read tables whose values have types: Parquet, workbooks of spreadsheets, JSON. Every digit stays as it is there."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import parquet

from tiering.ingest.files.json_text import JsonText
from tiering.ingest.files.sheet import ROWS_AT_ONCE, Batch, Sheet, batches_of, mapped


def parquet_sheet(path: Path) -> Sheet:
    """Describe a Parquet file; its lines are its rows, from 1."""
    names = [str(name) for name in parquet.read_schema(path).names]

    def batches(_skipped: int, _width: int) -> Iterator[Batch]:
        row = 1
        with mapped(path), parquet.ParquetFile(path) as file:
            for batch in file.iter_batches(ROWS_AT_ONCE):
                arrays = [_text(column, name) for column, name in zip(batch.columns, names, strict=True)]
                lines = pa.array(range(row, row + batch.num_rows), pa.int64())
                yield lines, pa.RecordBatch.from_arrays(arrays, names=[str(n) for n in range(len(names))])
                row += batch.num_rows

    return Sheet(path.name, path, "Parquet", "", (tuple(names),), batches)


def _text(array: pa.Array, name: str) -> pa.Array:
    kind = array.type
    if pa.types.is_dictionary(kind):
        array = array.dictionary_decode()
        kind = array.type
    if pa.types.is_timestamp(kind):
        if kind.tz and kind.tz not in ("UTC", "+00:00"):
            return pc.strftime(array.cast(pa.timestamp("us", kind.tz)), "%Y-%m-%d %H:%M:%S%z")  # the day as it is there
        text = array.cast(pa.timestamp("us")).cast(pa.string())  # refuses to cut nanoseconds
        return pc.binary_join_element_wise(text, "Z", "") if kind.tz else text
    if pa.types.is_nested(kind) or pa.types.is_binary(kind) or pa.types.is_large_binary(kind):
        # Whether anybody wants the column is not known here: its values say what it is.
        return pa.array([f"({kind})"] * len(array), pa.string())
    return array.cast(pa.string())


# -- JSON -------------------------------------------------------------------------------------------------------


def json_sheet(path: Path, name: str, opened: Callable[[], Any], coding: str) -> Sheet:
    """Describe JSON: an object a line, or one list of them. Columns are all names that occur.

    Raises:
        SchemaMismatch: no such JSON.
    """

    def objects() -> Iterator[tuple[int, dict[str, Any]]]:
        with mapped(path), opened() as stream:
            yield from _objects(stream, name, coding)

    names = tuple(dict.fromkeys(key for _, one in objects() for key in one))

    def batches(_skipped: int, width: int) -> Iterator[Batch]:
        yield from batches_of(((line, [_json_text(one.get(key)) for key in names]) for line, one in objects()), width)

    return Sheet(name, path, "JSON", "", (names,), batches)


def _objects(stream: Any, name: str, coding: str) -> Iterator[tuple[int, dict[str, Any]]]:
    """Read objects with the line that each begins in; numbers keep their digits."""
    text = JsonText(stream, name, coding, json.JSONDecoder(parse_float=str, parse_int=str, parse_constant=str))
    for line, value in text.listed():
        if not isinstance(value, dict):
            text.line = line
            raise text.refused("no object with names")
        yield line, value


def _json_text(value: Any) -> str | None:
    """Write a value as text; MongoDB's exports wrap theirs: `{"$date": "…"}`."""
    while isinstance(value, dict) and len(value) == 1 and next(iter(value)).startswith("$"):
        value = next(iter(value.values()))
    if value is None or isinstance(value, str):
        return value or None
    return json.dumps(value, ensure_ascii=False)
