"""Open files as people save them: a file says by its first bytes what it is, whatever its name."""

from __future__ import annotations

import codecs
import zipfile
from collections.abc import Callable, Sequence
from glob import glob
from pathlib import Path
from typing import Any

import pyarrow as pa

from tiering import errors
from tiering.ingest.files.sheet import HINT, Sheet, mapped
from tiering.ingest.files.text import HEAD_BYTES, encoding_of, text_sheet
from tiering.ingest.files.typed import json_sheet, parquet_sheet
from tiering.ingest.files.workbook import workbook_sheets

_PACKED = {b"\x1f\x8b": "gzip", b"BZh": "bz2", b"\x28\xb5\x2f\xfd": "zstd"}
_WORKBOOKS = ("xl/workbook.xml", "xl/workbook.bin", "content.xml")
KNOWN = frozenset(
    (
        *(".csv", ".tsv", ".txt", ".tab", ".json", ".jsonl", ".ndjson", ".parquet", ".pq"),
        *(".xlsx", ".xlsm", ".xls", ".gz", ".bz2", ".zst", ".zip"),
    )
)
"""Endings of names that are taken from a folder; a file that is named itself may have any."""

SWOLLEN_TIMES, SWOLLEN_BYTES = 200, 256 << 20
"""What unpacks to more than both is refused: it would keep a machine busy for hours."""

UNFINISHED = (".part", ".partial", ".crdownload", ".download")


def find_files(names: Sequence[str]) -> tuple[list[Path], list[Path]]:
    """Find the files that are named: by themselves, by a pattern, or by a folder that they are in or below.

    Returns:
        The files in the order of their names, and those of folders that are no tables by theirs.

    Raises:
        BadArgument: nothing is there, or no file that can be read twice.
    """
    files: dict[Path, None] = {}
    others = []
    for name in names:
        path = Path(name)
        if path.is_dir():
            inside = sorted(one for one in path.rglob("*") if one.is_file() and not one.name.startswith("."))
            found = [one for one in inside if one.suffix.lower() in KNOWN]
            others += [one for one in inside if one.suffix.lower() not in KNOWN]
        else:
            found = [path] if path.exists() else [Path(one) for one in sorted(glob(name, recursive=True))]
        if not found:
            hint = "Check the path; a pattern is written like 'bars/*.csv'."
            raise errors.BadArgument("find files", name, "nothing to load is there", hint)
        if bad := [one for one in found if not one.is_file()]:
            hint = "Save it into a file first: it is read twice, so that nothing is half loaded."
            raise errors.BadArgument("find files", str(bad[0]), "it is no ordinary file", hint)
        files |= dict.fromkeys(found)
    return list(files), others


def codec_named(name: str) -> str:
    """Return an encoding's own name, empty for none.

    Raises:
        BadArgument: no such encoding of text.
    """
    try:
        b"".decode(name or "utf-8")
        return codecs.lookup(name).name if name else ""
    except LookupError:
        hint = "Names are those of Python: gb18030, big5, cp1252, utf-16."
        raise errors.BadArgument("read --encoding", repr(name), "no such encoding", hint) from None


def open_sheets(path: Path, encoding: str = "") -> list[Sheet]:
    """List the tables of a file; `encoding` is that of text which does not tell its own.

    Raises:
        NotFound: no such file.
        SchemaMismatch: no format that is known, or not whole.
    """
    with mapped(path):
        with path.open("rb") as file:
            start = file.read(8)
        if path.suffix.lower() in UNFINISHED:
            raise errors.SchemaMismatch("load", path.name, "it is still being downloaded", "Wait until it is whole.")
        if start.startswith(b"PAR1") or path.suffix.lower() in (".parquet", ".pq"):
            return [parquet_sheet(path)]
        if start.startswith(b"PK\x03\x04"):
            return _zipped(path, encoding)
        if start.startswith(b"\xd0\xcf\x11\xe0"):
            return workbook_sheets(path)
        return [_text(path, path.name, lambda: open_unpacked(path), encoding)]


def open_unpacked(path: Path) -> Any:
    """Open a file that is text, packed or not."""
    stream = pa.OSFile(str(path), "rb")
    start = stream.read(8)
    stream.seek(0)
    packing = next((name for mark, name in _PACKED.items() if start.startswith(mark)), None)
    if packing is None:
        return stream
    return pa.PythonFile(_Unpacked(pa.CompressedInputStream(stream, packing), path.name, path.stat().st_size), "r")


class _Unpacked:
    """A packed file as it is read, until it turns out to be next to nothing, repeated."""

    def __init__(self, stream: Any, name: str, size_bytes: int) -> None:
        self._stream, self._name, self._size_bytes, self._read_bytes = stream, name, size_bytes, 0
        self.close, self.closed = stream.close, False

    def read(self, size: int) -> bytes:
        """Return up to `size` bytes."""
        piece: bytes = self._stream.read(size)
        self._read_bytes += len(piece)
        _refuse_swollen(self._name, self._size_bytes, self._read_bytes)
        return piece


def _refuse_swollen(name: str, packed_bytes: int, unpacked_bytes: int) -> None:
    if unpacked_bytes > max(SWOLLEN_BYTES, packed_bytes * SWOLLEN_TIMES):
        cause = f"it unpacks to more than {SWOLLEN_TIMES} times its size"
        raise errors.SchemaMismatch("load", name, cause, "No file of prices does; if it is one, unpack it first.")


def _zipped(path: Path, encoding: str) -> list[Sheet]:
    with zipfile.ZipFile(path) as archive:
        parts = [part for part in archive.infolist() if not part.is_dir() and not part.filename.startswith("__MACOSX")]
    members = [part.filename for part in parts]
    if any(name in _WORKBOOKS for name in members):
        return workbook_sheets(path)
    if not members:
        raise errors.SchemaMismatch("load", path.name, "the file is empty", HINT)

    for part in parts:
        _refuse_swollen(f"{path.name}: {part.filename}", part.compress_size, part.file_size)

    def opener(member: str) -> Callable[[], Any]:
        return lambda: pa.PythonFile(zipfile.ZipFile(path).open(member), "r")

    return [_text(path, f"{path.name}: {member}", opener(member), encoding) for member in members]


def _text(path: Path, name: str, opened: Callable[[], Any], encoding: str) -> Sheet:
    with opened() as stream:
        start = bytes(stream.read(HEAD_BYTES))
    coding = encoding or encoding_of(start, name)
    is_json = start.decode(coding, "ignore").lstrip("\ufeff \t\r\n")[:1] in ("{", "[")
    return json_sheet(path, name, opened, coding) if is_json else text_sheet(path, name, opened, start, coding)
