"""Compile all of Tiering's Numba functions in advance, on all cores: `python -m tiering.kernels`.

Run this at installation time. Otherwise the functions are compiled on first use, which costs 20 CPU seconds in each
process that needs them at that moment.
"""

from __future__ import annotations

import logging
import os
import struct
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
from numba import types

from tiering.backup import gear_table, receive_payloads, split_chunks
from tiering.erasure import NameIndex
from tiering.model import Dataset, Field, Kind, Policy, Span
from tiering.stores.bson.batches import RawBatch, hash_batches
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.native import compiled
from tiering.stores.parquet import radix
from tiering.stores.postgres.copy import decode, encode, hash_kernels, receive


def warm_up() -> float:
    """Compile the Numba functions for PostgreSQL COPY, hashing and sorting, and return the elapsed seconds.

    Functions that are already compiled are loaded from the cache.
    """
    started_at = time.monotonic()
    warm_reading()
    warm_writing()
    return time.monotonic() - started_at


_NUMBER = types.int64
_BYTES = types.uint8[::1]
_VECTOR = types.int64[::1]
_MATRIX = types.int64[:, ::1]
_STATES = types.uint8[:, ::1]
_SHORT = types.int16[::1]


def warm_reading() -> None:
    """Compile the Numba functions that decode PostgreSQL's binary COPY rows into columns."""
    i8 = _NUMBER
    u1 = _BYTES
    line = _VECTOR
    rows = (line, line, types.boolean[::1], line, line, line, _MATRIX, _MATRIX, _STATES, u1, _MATRIX, types.uint64[::1])
    _compile(
        (decode.decode_rows, rows),
        (decode.encode_words, (u1, line, line, u1, i8, types.int32[::1], types.int32[::1], u1, line, line)),
        (decode.gather_bytes, (u1, line, line, u1, i8, types.int32[::1], u1)),
        (receive.free_message, (line, i8)),
    )


def warm_writing() -> None:
    """Compile the Numba functions that encode columns as PostgreSQL COPY rows, and that hash and sort rows."""
    i8 = _NUMBER
    u1 = _BYTES
    line = _VECTOR
    short = _SHORT
    flags = types.boolean[::1]
    hashes = types.uint64[::1]
    gather_types = (types.uint8, types.int16, types.int32, types.int64)
    _compile(
        (encode.encode_rows, (line, line, _MATRIX, _MATRIX, _STATES, u1)),
        (encode.fill_chunk, (line, line, u1)),
        (hash_kernels.hash_rows, (i8, line, line, line, flags, _MATRIX, _MATRIX, _STATES, line, hashes)),
        (radix.radix_argsort, (line, i8)),
        (radix.translate_codes, (short, u1, short, short, line)),
        (radix.order_by_word, (short, types.int32[::1], types.uint32[::1], types.int32[::1])),
        (radix.code_ranks, (short, types.int32[::1], i8)),
        *((radix.gather_values, (kind[::1], types.uint32[::1], kind[::1])) for kind in gather_types),
    )


def _compile(*shapes: tuple[Any, tuple[Any, ...]]) -> None:
    for kernel, signature in shapes:
        kernel.compile(signature)


FIELD_KINDS = (Kind.TEXT, Kind.FLOAT8, Kind.INT8, Kind.BOOL, Kind.TIMESTAMPTZ, Kind.UUID, Kind.EXACT_TEXT)


def warm_documents() -> None:
    """Compile the Numba functions that process BSON, by passing one small document through all of them."""
    document = b"\x10_id\0" + struct.pack("<i", 1)
    document = struct.pack("<i", len(document) + 5) + document + b"\0"
    batch = RawBatch.from_documents(RawBatch.from_bytes(document * 2).take([0]).documents())
    fields = tuple(Field(str(kind), str(kind), kind) for kind in FIELD_KINDS)
    policy = Policy("", None, None, None, None)
    to_lake_batch(batch, Dataset("", policy, "mongodb", "mongodb", "at", ("_id",), Span(days=1), fields=fields))
    hash_batches([batch])


def warm_chunking() -> None:
    """Compile the Numba function that splits files into chunks for backups."""
    assert list(split_chunks([b"x"], gear_table(b""))) == [b"x"]


def warm_backup() -> None:
    """Compile the Numba function that receives the data of a PostgreSQL base backup."""
    _compile((receive_payloads, (_VECTOR, _VECTOR, _BYTES)))


def warm_erasure() -> None:
    """Compile the Numba function that searches stored data for the names of erased people."""
    NameIndex([b"x"]).find(np.zeros(1, np.uint8))


PARTS = (warm_reading, warm_writing, warm_documents, warm_erasure, warm_chunking, warm_backup)
"""The compilation steps, which run in parallel. The slowest steps are listed first."""


def compile_all() -> float:
    """Compile all Numba functions in parallel subprocesses, and return the elapsed seconds.

    A multiprocessing pool is not used: its locks need /dev/shm, which some containers lack.
    """
    started_at = time.monotonic()
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        commands = [[sys.executable, "-P", "-m", "tiering.kernels", part.__name__] for part in PARTS]
        for future in [pool.submit(subprocess.run, command, check=True) for command in commands]:
            future.result()
    return time.monotonic() - started_at


if __name__ == "__main__":
    if sys.argv[1:]:
        compiled.log.setLevel(logging.ERROR)  # compiling is expected here
        next(part for part in PARTS if part.__name__ == sys.argv[1])()
    else:
        print(f"kernels ready in {compile_all():.0f} s")
