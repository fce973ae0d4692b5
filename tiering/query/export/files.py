"""Export a query result as CSV, TSV, JSON, Parquet or Excel, depending on the file's suffix.

In CSV and TSV, text that a spreadsheet would run as a formula is escaped with a leading apostrophe. See
docs/decisions/0045-text-stays-text.md.
"""

from __future__ import annotations

import codecs
import gzip
import json
import os
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

import pyarrow as pa
from pyarrow import compute, csv, parquet

from tiering.errors import BadArgument, PermanentError
from tiering.model.parquet_page import DATA_PAGE_VERSION
from tiering.model.plain import plain
from tiering.process.files import replace_file
from tiering.query.export import xlsx
from tiering.query.export.spool import ResultSpool
from tiering.query.export.values import NUMBER_AS_TEXT, exact_text, python_values
from tiering.stores.arrow.sizes import split_batch

_TEXT_FORMATS = {"": "csv", ".txt": "csv", ".ndjson": "jsonl"} | {f".{n}": n for n in ("csv", "tsv", "json", "jsonl")}
_FORMATS = _TEXT_FORMATS | {".parquet": "parquet", ".pq": "parquet", ".xlsx": "xlsx"}
_FORMATS_HINT = "End the name in .csv, .tsv, .json, .jsonl, .parquet or .xlsx. Add .gz to compress the first four."
_DELIMITERS = {"csv": ",", "tsv": "\t"}
# Source: https://owasp.org/www-community/attacks/CSV_Injection
_FORMULA = "^([\t\r\n]| *[-=+@\uff0d\uff1d\uff0b\uff20])"
_NEGATIVE_NUMBER = r"^-\d+(\.\d+)?([eE][-+]?\d+)?$"
ROWS_AT_ONCE = 10_000
ROW_GROUP_BYTES = 16 << 20


@dataclass(frozen=True, slots=True)
class ExportFormat:
    """The file format in which a query result is exported, with its options.

    Attributes:
        is_raw: Whether CSV and TSV output leaves text that looks like a spreadsheet formula unescaped.
        has_bom: Whether CSV and TSV output starts with a byte order mark, which Excel needs to recognise UTF-8.
    """

    name: str = "csv"
    is_compressed: bool = False
    is_raw: bool = False
    has_bom: bool = False

    @property
    def is_delimited(self) -> bool:
        """Whether the format is CSV or TSV."""
        return self.name in _DELIMITERS


def format_of(path: Path) -> ExportFormat:
    """Return the export format for a file's suffix. A name without a suffix means CSV.

    Raises:
        BadArgument: the suffix is unknown, or the path is a device or a pipe.
        PermanentError: the directory does not exist.
    """
    is_compressed = path.suffix.lower() == ".gz"
    suffix = Path(path.stem if is_compressed else path.name).suffix.lower()
    name = (_TEXT_FORMATS if is_compressed else _FORMATS).get(suffix)
    if name is None:
        cause = f"the file name specifies the unknown format {suffix}{'.gz' if is_compressed else ''}"
        raise BadArgument("write", str(path), cause, _FORMATS_HINT)
    if os.path.exists(path) and not os.path.isfile(path):
        raise BadArgument(
            "write",
            str(path),
            "the path exists, but is not a regular file",
            "Choose another path. To write CSV to stdout, use `--out -`.",
        )
    if not os.path.isdir(path.parent):
        raise PermanentError(
            "write", str(path), "the parent directory does not exist", "Create the directory, or choose another path."
        )
    return ExportFormat(name, is_compressed)


def write_file(result: pa.Table | ResultSpool, path: Path, form: ExportFormat) -> int:
    """Write a query result to a file that only its owner can read. An existing file is replaced atomically.

    Returns:
        The number of cells that were escaped because they look like spreadsheet formulas.

    Raises:
        BadArgument: The file format cannot represent the result.
        PermanentError: The file cannot be written.
    """
    target = Path(os.path.realpath(path))
    temporary = target.with_name(f".{target.name[:50]}.{os.getpid()}")
    try:
        with replace_file(target, temporary) as file:
            return write_stream(result, file, form, str(path))
    except OSError as exc:
        raise PermanentError("write", str(path), exc.strerror or "failed", "Choose another path.") from exc


def write_stream(result: pa.Table | ResultSpool, file: IO[bytes], form: ExportFormat, subject: str) -> int:
    """Write all rows to an open file, and return how many cells were escaped because they look like formulas.

    Raises BadArgument like `write_file`.
    """
    schema = _with_intervals_as_text(pa.Table.from_batches([], result.schema)).schema
    parts = _split_result(result)
    escaped_count = 0
    try:
        with gzip.GzipFile("", "wb", 6, file, mtime=0) if form.is_compressed else nullcontext(file) as stream:
            if form.is_delimited:
                escaped_count = _write_delimited(schema, parts, stream, form)
            elif form.name == "parquet":
                _write_parquet(schema, parts, stream)
            elif form.name == "xlsx":
                xlsx.write_workbook(schema, result.num_rows, parts, file, subject)
            else:
                _write_json(schema.names, parts, stream, form.name == "json", subject)
    except pa.ArrowException as exc:
        hint = "Cast the column in the SELECT (`::VARCHAR`), or write to a .parquet or .json file."
        raise BadArgument("write", subject, f"the format does not support a column's type: {exc}", hint) from exc
    return escaped_count


def _split_result(result: pa.Table | ResultSpool) -> Iterator[pa.Table]:
    """Yield a result's rows in parts that are small enough to convert to Python values."""
    for batch in result.to_batches():
        for start in range(0, batch.num_rows, ROWS_AT_ONCE):
            for part in split_batch(batch.slice(start, ROWS_AT_ONCE)):
                yield _with_intervals_as_text(pa.Table.from_batches([part]))


def _write_delimited(schema: pa.Schema, parts: Iterable[pa.Table], stream: Any, form: ExportFormat) -> int:
    """Write CSV or TSV, and return how many cells were escaped because they look like formulas.

    Arrow quotes all text, so an empty string differs from NULL.
    """
    names = pa.array(schema.names, pa.string())
    delimiter = _DELIMITERS[form.name]
    names, total = (names, 0) if form.is_raw else _escape_formula_texts(names)
    header = pa.Table.from_batches([], schema).rename_columns(names.to_pylist())
    stream.write(codecs.BOM_UTF8 if form.has_bom else b"")
    csv.write_csv(header, stream, csv.WriteOptions(delimiter=delimiter))
    for part in parts:
        rows, count = (part, 0) if form.is_raw else _escape_formulas(part)
        csv.write_csv(rows, stream, csv.WriteOptions(include_header=False, delimiter=delimiter))
        total += count
    return total


def _write_parquet(schema: pa.Schema, parts: Iterable[pa.Table], stream: Any) -> None:
    group = []
    group_bytes = 0
    with parquet.ParquetWriter(stream, schema, compression="zstd", data_page_version=DATA_PAGE_VERSION) as writer:
        for part in parts:
            group.append(part)
            group_bytes += part.nbytes
            if group_bytes >= ROW_GROUP_BYTES:
                writer.write_table(pa.concat_tables(group))
                group = []
                group_bytes = 0
        if group:
            writer.write_table(pa.concat_tables(group))


def _with_intervals_as_text(result: pa.Table) -> pa.Table:
    """Convert interval columns to text, because no export format has an interval type."""
    for index, column in enumerate(result.columns):
        if pa.types.is_interval(column.type):
            texts = [None if value is None else exact_text(value) for value in column.to_pylist()]
            result = result.set_column(index, result.field(index).name, pa.array(texts, pa.string()))
    return result


def _escape_formulas(result: pa.Table) -> tuple[pa.Table, int]:
    """Prefix an apostrophe to each cell that a spreadsheet would run as a formula. Return the table and the count."""
    columns = result.columns
    total = 0
    for index, field in enumerate(result.schema):
        kind = field.type.value_type if pa.types.is_dictionary(field.type) else field.type
        if kind in (pa.string(), pa.large_string(), pa.binary()) and field.metadata != NUMBER_AS_TEXT:
            columns[index], count = _escape_formula_texts(columns[index].cast(pa.string()))
            total += count
    return pa.table(columns, names=result.column_names), total


def _escape_formula_texts(texts: Any) -> tuple[Any, int]:
    is_formula = compute.match_substring_regex(texts, _FORMULA)
    if not compute.any(is_formula).as_py():
        return texts, 0
    is_formula = compute.and_not(is_formula, compute.match_substring_regex(texts, _NEGATIVE_NUMBER))
    escaped_texts = compute.if_else(is_formula, compute.binary_join_element_wise("'", texts, ""), texts)
    return escaped_texts, compute.sum(is_formula).as_py()


def _write_json(names: list[str], parts: Iterable[pa.Table], stream: Any, is_array: bool, subject: str) -> None:
    """Write each row as a JSON object on its own line, either as a JSON array or as JSON Lines."""
    if duplicates := [name for name in names if names.count(name) > 1]:
        raise BadArgument("write", subject, f"two columns are named {duplicates[0]}", "Rename one of them with AS.")
    stream.write(b"[" if is_array else b"")
    for number, part in enumerate(parts):
        rows = zip(*map(python_values, part.columns), strict=True)
        lines = [json.dumps(plain(dict(zip(names, row, strict=True))), ensure_ascii=False) for row in rows]
        if is_array:
            separator = ",\n" if number else "\n"
            text = separator + ",\n".join(lines)
        else:
            text = "\n".join(lines) + "\n"
        stream.write(text.encode())
    stream.write(b"\n]\n" if is_array else b"")
