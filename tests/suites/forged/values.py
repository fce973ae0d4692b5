"""Forged lake files, logs of reads, models, journals and cached values, and their readers."""

from __future__ import annotations

import functools
import gzip
import io
import json
import random
import struct
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from tests.suites.forged.forgery import NOW, Forge, Kind, cut, forged_json, large
from tiering.access import codec
from tiering.access.preload.model import parse_manifest, unpack_arrays
from tiering.access.preload.plan.habits import ReadHabits
from tiering.access.preload.reads import _to_table, parse_log
from tiering.access.stores.journal.segments import FORMAT, pack_record, read_segment
from tiering.errors import CorruptCopy
from tiering.lifecycle.plan.columns import plan_columns
from tiering.stores.arrow.stream import read_stream
from tiering.stores.arrow.types import columns_in_file
from tiering.stores.parquet.file import read_parquet_batches, write_parquet
from tiering.stores.redis import reads

# -- Parquet ------------------------------------------------------------------------------------------------------


def forged_parquet(real: bytes, bomb: Callable[[int], bytes]) -> tuple[Forge, ...]:
    """Forge a Parquet file: sizes and counts of its pages and its footer, and pages that become very large."""
    metadata = pq.ParquetFile(io.BytesIO(real)).metadata
    columns = [metadata.row_group(0).column(place) for place in range(metadata.num_columns)]
    footer = len(real) - 8 - int.from_bytes(real[-8:-4], "little")

    def grown(data: bytes, at: int) -> bytes:
        """Make the number that begins there as large as its bytes allow, and even (it is no negative one)."""
        changed = bytearray(data)
        while changed[at] >= 0x80:
            changed[at] = 0xFE if at == 0 or changed[at - 1] < 0x80 else 0xFF
            at += 1
        changed[at] |= 0x7E
        return bytes(changed)

    def page(chance: random.Random) -> bytes:
        column = chance.choice(columns)
        at = column.dictionary_page_offset or column.data_page_offset
        # The page's type, then its uncompressed and stored sizes, each after a field header byte.
        for _ in range(chance.choice((1, 2))):
            at += 1
            while real[at] >= 0x80:
                at += 1
            at += 1
        return grown(real, at + 1)

    def rows(chance: random.Random) -> bytes:
        count = bytearray()
        left = 2 * metadata.num_rows
        while left >= 0x80:
            count.append(left & 0x7F | 0x80)
            left >>= 7
        count.append(left)
        # The first is that of the file; with all of them the footer agrees with itself, and only the pages do not.
        places = [at for at in range(footer, len(real)) if real.startswith(bytes(count), at)]
        data = real
        for at in places[: chance.choice((1, len(places)))]:
            data = grown(data, at)
        return data

    def torn(chance: random.Random) -> bytes:
        begin = chance.randrange(4, footer // 2)
        return real[:begin] + real[begin + chance.randrange(1, footer // 2) :]

    bombs = [bomb(size << 20) for size in (75, 100)]
    return cut(real), page, rows, torn, lambda chance: chance.choice(bombs)


ITEMS = plan_columns([("name", "text", True), ("price", "numeric(18,8)", False), ("note", "jsonb", False)])


def lake_file(rows: int) -> bytes:
    """Write a lake file of that many rows."""
    numbers = pa.array(range(rows), pa.int64())
    table = pa.table(
        {
            "name": pa.array([f"n{number:06}" for number in range(rows)]),
            "price": numbers.cast(pa.decimal128(19, 0)).cast(pa.decimal128(28, 8)).cast(pa.decimal64(18, 8)),
            "note": pa.nulls(rows, pa.string()),
            "_exact": pa.nulls(rows, pa.string()),
        }
    )
    file = io.BytesIO()
    write_parquet(table.to_batches(), ITEMS, ["name"], file)
    return file.getvalue()


def lake_bomb(size: int) -> bytes:
    """Write a lake file with one page that becomes that large. Our own writer would keep to the reader's limits."""
    table = pq.read_table(io.BytesIO(lake_file(1)))
    pq.write_table(table.set_column(2, table.field(2), [["a" * size]]), file := io.BytesIO(), compression="zstd")
    return file.getvalue()


def read_lake(data: bytes) -> object:
    """Read a lake file as every mover does."""
    file = io.BytesIO(data)
    return [batch.num_rows for batch in read_parquet_batches(file, columns_in_file(file, ITEMS))]


def log_of_reads(size: int = 0) -> bytes:
    """Write an object of the log of reads; with a key of that size a bomb."""
    keys = ("tech:X:rsi", "k" * size)
    minutes = [reads.MinuteOfReads("1-0", 1_700_000_000 + at, keys, (0, 1), (1, at)) for at in range(1 if size else 70)]
    file = io.BytesIO()
    pq.write_table(_to_table(minutes), file, compression="zstd")
    return file.getvalue()


# -- msgpack and arrays -------------------------------------------------------------------------------------------


def forged_msgpack(real: bytes, pack: Callable[[bytes], bytes] = bytes) -> tuple[Forge, ...]:
    """Forge a msgpack value: lists that are not as long as they say, deep ones, and very many."""

    def long(chance: random.Random) -> bytes:
        head = b"\xdd" + struct.pack(">I", chance.randrange(2**20, 2**32))
        return pack(head * chance.randrange(1, 500) + real)

    def deep(chance: random.Random) -> bytes:
        return pack(b"\x91" * chance.randrange(2_000, 1_000_000) + b"\xc0")

    def full(chance: random.Random) -> bytes:
        count = chance.randrange(2**23, 2**25)
        return pack(b"\xdd" + struct.pack(">I", count) + bytes(chance.choice((b"\x90", b"\x80"))) * count)

    return cut(pack(real)), long, deep, full


def arrays(changes: dict[str, Any], compressed: bool = False) -> bytes:
    """Write the arrays of habits, some of them changed."""
    file = io.BytesIO()
    (np.savez_compressed if compressed else np.savez)(file, **(ReadHabits(np.arange(50) // 2, 5).arrays() | changes))
    return gzip.compress(file.getvalue(), 1)


def forged_arrays() -> tuple[Forge, ...]:
    """Forge stored habits: decompression bombs of both kinds, wrong shapes, and endless symbols."""
    real = arrays({})

    def shaped(chance: random.Random) -> bytes:
        plain = gzip.decompress(real)
        old = b"(50,)"
        return gzip.compress(plain.replace(old, f"({chance.randrange(10**9, 10**10)},)".encode()[: len(old)]), 1)

    def symbols(chance: random.Random) -> bytes:
        return arrays({"symbol_of": np.full(50, large(chance))})

    def many(chance: random.Random) -> bytes:
        return arrays({"symbol_of": np.zeros(chance.randrange(2**20, 2**22), np.int64)})

    @functools.cache  # each takes a second to build, and is small when compressed
    def zeros(size: int, compressed: bool) -> bytes:
        return arrays({"rates": np.zeros(size, np.uint8)}, compressed)

    def bomb(chance: random.Random) -> bytes:
        return zeros(chance.choice((2**27, 2**28)), chance.random() < 0.5)

    return cut(real), shaped, symbols, many, bomb


# -- the others ---------------------------------------------------------------------------------------------------


def read_journal(data: bytes) -> object:
    """Read a segment. Damage is no error there, but named, and the file kept: here it is made one."""
    found = read_segment(data)
    if found.damaged or found.torn_at is not None:
        raise CorruptCopy("read", "journal", f"damaged at {found.damaged[:1] or found.torn_at}")
    return found


def forged_journal() -> tuple[Forge, ...]:
    """Forge a segment: lengths, and heads without end that each claim the rest."""
    real = FORMAT + b"".join(pack_record(number, b"payload" * 9) for number in range(1, 50))

    def heads(chance: random.Random) -> bytes:
        head = struct.pack(">4sIIQ", b"\xf5rec", chance.randrange(2**20, 2**22), 1, 1)
        return FORMAT + (head + struct.pack(">I", zlib.crc32(head))) * chance.randrange(2**16, 2**18)

    def stated(chance: random.Random) -> bytes:
        head = struct.pack(">4sIIQ", b"\xf5rec", chance.randrange(2**30, 2**32), 1, 1)
        return real[: len(FORMAT)] + head + struct.pack(">I", zlib.crc32(head)) + real[len(FORMAT) :]

    def flipped(chance: random.Random) -> bytes:
        at = chance.randrange(len(FORMAT), len(real))
        return real[:at] + bytes([real[at] ^ 1 << chance.randrange(8)]) + real[at + 1 :]

    return lambda chance: real[: len(real) - chance.randrange(1, 80)], heads, stated, flipped


def answer(rows: int = 1000, compression: str | None = None) -> bytes:
    """Write an answer of a ticket."""
    table = pa.table({"symbol": ["AAPL"] * rows, "close": np.zeros(rows)})
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, table.schema, options=pa.ipc.IpcWriteOptions(compression=compression)) as writer:
        writer.write_table(table)
    return bytes(sink.getvalue())


def forged_answer() -> tuple[Forge, ...]:
    """Forge a query result: compressed buffers, counts and lengths in its messages, and string offsets."""
    real = answer()
    packed = {kind: answer(2**22, kind) for kind in ("zstd", "lz4")}

    def counted(chance: random.Random) -> bytes:
        places = [at for at in range(0, len(real) - 8, 8) if real[at : at + 8] == struct.pack("<q", 1000)]
        at = chance.choice(places)
        return real[:at] + struct.pack("<q", chance.choice((-1, 1)) * large(chance)) + real[at + 8 :]

    def offset(chance: random.Random) -> bytes:
        at = real.index(struct.pack("<iii", 0, 4, 8)) + 4 * chance.randrange(1, 900)
        return real[:at] + struct.pack("<i", chance.choice((-5, 2**30))) + real[at + 4 :]

    half = len(real) // 2
    return (
        lambda chance: real[: chance.randrange(5, half)],
        counted,
        offset,
        lambda chance: packed[chance.choice(("zstd", "lz4"))],
    )


def kinds(directory: Path) -> dict[str, Callable[[], Kind]]:
    """List what is stored outside the vault."""
    minute = msgpack.packb((1, ["a"] * 30, list(range(30)), [1] * 30))
    value = codec.encode([{"symbol": "AAPL", "close": 1.5, "at": NOW}] * 50)
    trained = {"now": NOW.isoformat(), "until": "2026-12-18", "market": "CN", "days": 1, "refusal": "",
               "scores": {"loads": 1, "model": 1.0, "frequency": 1.0, "recency": 1.0}, "features": []}  # fmt: skip
    manifest_of_model = json.dumps(trained).encode()

    def habits(data: bytes) -> object:
        try:
            return ReadHabits.from_arrays(unpack_arrays(data, "habits"))
        except (ValueError, KeyError) as exc:  # as `predict_reads` does
            raise CorruptCopy("load", "habits", str(exc)) from exc

    return {
        "lake file": lambda: Kind(
            lake_file(70_000),
            forged_parquet(lake_file(70_000), lake_bomb),
            read_lake,
        ),
        "log of reads": lambda: Kind(
            log_of_reads(), forged_parquet(log_of_reads(), log_of_reads), lambda data: parse_log(data, "log")
        ),
        "minute of reads": lambda: Kind(
            zlib.compress(minute),
            forged_msgpack(minute, lambda d: zlib.compress(d, 1)),
            lambda d: reads.decode_entry("1", d),
        ),
        "manifest of a model": lambda: Kind(
            manifest_of_model, forged_json(manifest_of_model), lambda data: parse_manifest(data, "manifest")
        ),
        "habits and models": lambda: Kind(arrays({}), forged_arrays(), habits),
        "journal": lambda: Kind(FORMAT + pack_record(1, b"a"), forged_journal(), read_journal),
        "cache entry": lambda: Kind(value, forged_msgpack(value), codec.decode),
        "answer of a ticket": lambda: Kind(answer(), forged_answer(), lambda data: read_stream(data, "answer")),
    }
