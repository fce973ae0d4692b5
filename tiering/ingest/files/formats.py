"""Find input files, and detect their format and compression from their first bytes."""

from __future__ import annotations

import codecs
import zipfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from glob import glob
from pathlib import Path
from typing import Any

import pyarrow as pa

from tiering import errors
from tiering.ingest.files.columnar import ARROW_FILE, ARROW_STREAM, FEATHER_1, arrow_sheet, parquet_sheet
from tiering.ingest.files.json_text import json_sheets
from tiering.ingest.files.sheet import HINT, Sheet, map_file_errors, select_members
from tiering.ingest.files.text import HEAD_BYTES, encoding_of, text_sheet
from tiering.ingest.files.workbook import workbook_sheets

_COMPRESSION = {b"\x1f\x8b": "gzip", b"BZh": "bz2", b"\x28\xb5\x2f\xfd": "zstd"}
_WORKBOOKS = ("xl/workbook.xml", "xl/workbook.bin", "content.xml")
KNOWN_SUFFIXES = frozenset(
    (
        *(".csv", ".tsv", ".txt", ".tab", ".json", ".jsonl", ".ndjson", ".parquet", ".pq"),
        *(".xlsx", ".xlsm", ".xls", ".gz", ".bz2", ".zst", ".zip", ".feather", ".arrow", ".arrows", ".ipc"),
    )
)
"""The extensions that are loaded from a directory. A file that is named explicitly may have any extension."""

EXPANSION_MAX = 200
EXPANDED_BYTES_MAX = 256 << 20
"""The size limit for decompressed input. A file is rejected as a decompression bomb if it also exceeds the ratio
limit.
"""

PARTIAL_SUFFIXES = (".part", ".partial", ".crdownload", ".download")


def find_files(names: Sequence[str]) -> tuple[list[Path], list[Path]]:
    """Expand file names, glob patterns and directories (recursively).

    Returns:
        The files to load, sorted per argument, and the files in directories that were skipped for their extension.

    Raises:
        BadArgument: an argument matches nothing, or something that cannot be read twice, such as a pipe.
    """
    files: dict[Path, None] = {}
    skipped_files = []
    for name in names:
        path = Path(name)
        if path.is_dir():
            entries = sorted(file for file in path.rglob("*") if file.is_file() and not file.name.startswith("."))
            matches = [file for file in entries if file.suffix.lower() in KNOWN_SUFFIXES]
            skipped_files += [file for file in entries if file.suffix.lower() not in KNOWN_SUFFIXES]
        else:
            matches = [path] if path.exists() else [Path(file) for file in sorted(glob(name, recursive=True))]
        if not matches:
            hint = "Check the path. To load several files, write a pattern such as 'orders/*.csv'."
            raise errors.BadArgument("find files", name, "no file of a supported type matches this path", hint)
        if non_files := [file for file in matches if not file.is_file()]:
            hint = "Save the data to a file first. Input is read twice: once to validate it, and once to load it."
            raise errors.BadArgument("find files", str(non_files[0]), "the path is not a regular file", hint)
        files |= dict.fromkeys(matches)
    return list(files), skipped_files


def codec_named(name: str) -> str:
    """Return the canonical name of an encoding, or "" for "". Raises BadArgument if it is unknown."""
    try:
        b"".decode(name or "utf-8")
        return codecs.lookup(name).name if name else ""
    except LookupError:
        hint = "Use a Python codec name, such as gb18030, big5, cp1252 or utf-16."
        raise errors.BadArgument("read --encoding", repr(name), "this encoding is unknown", hint) from None


@dataclass(frozen=True, slots=True)
class _OpenOptions:
    """The user's options for opening an input file, such as its encoding and the worksheets to read."""

    encoding: str
    names: Sequence[str]
    skipped_rows: int
    text_format: str


def open_sheets(
    path: Path, encoding: str = "", names: Sequence[str] = (), skipped_rows: int = 0, text_format: str = ""
) -> list[Sheet]:
    """Open a file and return its tables, such as worksheets or archive members, optionally only those in `names`.

    The first `skipped_rows` rows of each table are treated as blank.

    The encoding of text is detected unless `encoding` is given. `text_format` is "csv" or "json"; if it is
    empty, text that begins with a bracket or a brace is JSON.

    Raises:
        NotFound: the file does not exist.
        SchemaMismatch: the format is unknown, or the file is truncated.
        BadArgument: the file has no such table, or no rows to skip.
    """
    sheets = _open_by_format(path, _OpenOptions(encoding, names, skipped_rows, text_format))
    members = select_members(path, [sheet.member for sheet in sheets], names)
    if skipped_rows and not all(sheet.is_grid for sheet in sheets):
        raise errors.BadArgument(
            "load", path.name, "--skip-rows does not apply to this file format", "Omit --skip-rows."
        )
    return [sheet for sheet in sheets if not names or sheet.member in members]


def _open_by_format(path: Path, options: _OpenOptions) -> list[Sheet]:
    with map_file_errors(path):
        with path.open("rb") as file:
            start = file.read(8)
        if path.suffix.lower() in PARTIAL_SUFFIXES:
            raise errors.SchemaMismatch(
                "load",
                path.name,
                "the file's suffix shows that it is still being downloaded",
                "Wait until the download is complete.",
            )
        if start.startswith(b"PAR1") or (path.suffix.lower() in (".parquet", ".pq") and not options.text_format):
            return [parquet_sheet(path, options.encoding)]
        if start.startswith((ARROW_FILE, ARROW_STREAM, FEATHER_1)):
            return [arrow_sheet(path, start, options.encoding)]
        if start.startswith(b"PK\x03\x04"):
            return _open_zip_sheets(path, options)
        if start.startswith(b"\xd0\xcf\x11\xe0"):
            return workbook_sheets(path, options.names, options.skipped_rows)
        return _open_text_sheets(path, path.name, lambda: open_decompressed(path), options)


def open_decompressed(path: Path) -> Any:
    """Open a text file, and decompress it if necessary."""
    stream = pa.OSFile(str(path), "rb")
    start = stream.read(8)
    stream.seek(0)
    compression = next((name for mark, name in _COMPRESSION.items() if start.startswith(mark)), None)
    if compression is None:
        return stream
    return pa.PythonFile(
        _DecompressedStream(pa.CompressedInputStream(stream, compression), path.name, path.stat().st_size), "r"
    )


class _DecompressedStream:
    """A decompressing stream that fails once it exceeds the expansion limits."""

    def __init__(self, stream: Any, name: str, size_bytes: int) -> None:
        self._stream = stream
        self._name = name
        self._size_bytes = size_bytes
        self._read_bytes = 0
        self.close = stream.close
        self.closed = False

    def read(self, size: int) -> bytes:
        """Return up to `size` bytes."""
        chunk: bytes = self._stream.read(size)
        self._read_bytes += len(chunk)
        _refuse_decompression_bomb(self._name, self._size_bytes, self._read_bytes)
        return chunk


def _refuse_decompression_bomb(name: str, compressed_bytes: int, decompressed_bytes: int) -> None:
    if decompressed_bytes > max(EXPANDED_BYTES_MAX, compressed_bytes * EXPANSION_MAX):
        cause = f"the file decompresses to more than {EXPANSION_MAX} times its size"
        raise errors.SchemaMismatch(
            "load", name, cause, "If you trust the file, decompress it first, and load the result."
        )


def _open_zip_sheets(path: Path, options: _OpenOptions) -> list[Sheet]:
    with zipfile.ZipFile(path) as archive:
        parts = [part for part in archive.infolist() if not part.is_dir() and not part.filename.startswith("__MACOSX")]
    members = [part.filename for part in parts]
    if any(name in _WORKBOOKS for name in members):
        return workbook_sheets(path, options.names, options.skipped_rows)
    if not members:
        raise errors.SchemaMismatch("load", path.name, "the file is empty", HINT)

    for part in parts:
        _refuse_decompression_bomb(f"{path.name}: {part.filename}", part.compress_size, part.file_size)

    def opener(member: str) -> Callable[[], Any]:
        return lambda: pa.PythonFile(zipfile.ZipFile(path).open(member), "r")

    return [
        replace(sheet, member=member)
        for member in select_members(path, members, options.names)
        for sheet in _open_text_sheets(path, f"{path.name}: {member}", opener(member), replace(options, names=()))
    ]


def _open_text_sheets(path: Path, name: str, open_stream: Callable[[], Any], options: _OpenOptions) -> list[Sheet]:
    with open_stream() as stream:
        start = bytes(stream.read(HEAD_BYTES))
    coding = options.encoding or encoding_of(start, name)
    text = start.decode(coding, "ignore").lstrip("\ufeff \t\r\n")
    if options.text_format == "json" or (text.startswith(("{", "[")) and not options.text_format):
        return json_sheets(path, name, open_stream, text, coding, options.skipped_rows, options.names)
    return [text_sheet(path, name, open_stream, start, coding, options.skipped_rows)]
