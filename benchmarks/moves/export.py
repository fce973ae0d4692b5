"""Warm → cold beside its peers: the copy stage, the whole verified move, memory, bytes and what checking costs."""

from __future__ import annotations

import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.flow.commands import COMMAND
from benchmarks.ground import BIG, OLD, BenchmarkContext, as_values, libpq_environment
from benchmarks.rows import Group, Row, alternate, at_most, higher, lower
from benchmarks.world import DATASET, NOW, POLICIES, PROJECT, YEAR, begin, carry_out, opened
from tiering.model import Transition

TRIPLE = "bench_triple"
PACKED = "bench_packed"
RSS_MB_MAX = 400
MOVE_MB_MAX = 420
COPY_MIN = 1.1
MOVE_MIN = 0.7
SEGMENTS_MIN = 1.0
RIVET_MIN = 3.0
WITHOUT_AVX512 = {
    "NUMBA_CPU_NAME": "haswell",
    "NUMBA_CPU_FEATURES": "",
    "ARROW_USER_SIMD_LEVEL": "AVX2",
    "NPY_DISABLE_CPU_FEATURES": "X86_V4 AVX512_ICL AVX512_SPR",
}
PANDAS_ROWS_MAX = 300_000
"""Enough for a rate: the whole table would take longer than everything else together."""

INSIDE = "timed inside the process: interpreter start and imports excluded on both sides"
Found = dict[str, Any]
_numbers = itertools.count(1)


def copy_stage(ground: BenchmarkContext) -> Iterator[Row]:
    """The copy alone, beside DuckDB's."""
    ground.say("copy stage against DuckDB")
    pairs = _copies(ground, {})
    note = f"{ground.rows:,} rows, heap partition to Parquet in a local file, ours sorted; {INSIDE}"
    yield higher("export_rows_per_s", "rows/s", _rates(pairs), "DuckDB COPY", COPY_MIN, note)
    sizes = [(ours["bytes"], peer["bytes"]) for ours, peer in pairs]
    yield lower("parquet_bytes", "bytes", sizes, "DuckDB COPY", 0.9, "the same rows, zstd both")
    ours_peak, peer_peak = (median(pair[side]["rss_mb"] for pair in pairs) for side in (0, 1))
    note = "peak of the whole process of the copy stage, interpreter and libraries included"
    yield at_most("export_peak_rss_mb", "MB", ours_peak, RSS_MB_MAX, note, peer_peak, "DuckDB COPY")
    ground.say("the same without AVX-512")
    pairs = _copies(ground, WITHOUT_AVX512 | {"NUMBA_CACHE_DIR": str(PROJECT / "build" / "kernels-avx2")})
    note = "our kernels compiled for a Haswell; Arrow and NumPy held to AVX2"
    yield higher("export_rows_per_s_avx2", "rows/s", _rates(pairs), "DuckDB COPY", COPY_MIN, note)


def _copies(ground: BenchmarkContext, variables: dict[str, str]) -> list[tuple[Found, Found]]:
    table = ground.big()
    values = _access(ground, BIG)[0]
    out = str(ground.directory / "ours.parquet")
    pairs = alternate(
        lambda: ground.child("export", variables, values=values, table=table, out=out),
        lambda: _duckdb(ground, BIG, table),
        ground.size(1, 7),  # seconds each, and the closest race of all
        warm_up=ground.is_full,
    )
    _demand_rows(ground, pairs)
    return pairs


def _rivet(ground: BenchmarkContext, table: str) -> Found:
    environment = _access(ground, BIG)[1] | {"RIVET_SOURCE_URL": ground.stack.postgres.url(BIG)}
    with tempfile.TemporaryDirectory(dir=ground.directory) as out:
        return ground.child("rivet", program=find_rivet(), environment=environment, table=table, directory=out)


def move_beside_copy(ground: BenchmarkContext) -> Iterator[Row]:
    """Plan to commit, beside DuckDB's copy."""
    table = ground.big()
    ground.say("whole verified move against DuckDB's copy")
    pairs = alternate(
        lambda: move_once(ground, BIG), lambda: _duckdb(ground, BIG, table), ground.pairs, warm_up=ground.is_full
    )
    _demand_rows(ground, pairs)
    moves = [ours for ours, _ in pairs]
    note = f"beside a copy into a local file that nobody checks; CPU seconds: {_medians(moves, 'processor')}"
    yield higher("verified_move_rows_per_s_duckdb", "rows/s", _rates(pairs), "DuckDB COPY", MOVE_MIN, note)
    ours, peer = (median(pair[side]["rss_mb"] for pair in pairs) for side in (0, 1))
    libraries = median(found["libraries_mb"] for found in moves)
    note = f"peak of a process that does the whole verified move; {libraries:.0f} MB are there before the first row"
    yield at_most("move_peak_rss_mb", "MB", ours, MOVE_MB_MAX, note, peer, "DuckDB COPY")


def whole_move(ground: BenchmarkContext) -> Iterator[Row]:
    """Plan to commit, beside tools that export and no more."""
    table = ground.big()
    ground.say("whole verified move against rivet --validate")
    moves = [move_once(ground, BIG) for _ in range(ground.pairs)]
    whole = alternate(lambda: _move_by_command(ground), lambda: _rivet(ground, table), ground.pairs, warm_up=False)
    pairs = [(ours, rivet) for ours, (_, rivet) in zip(moves, whole, strict=True)]
    _demand_rows(ground, pairs + whole)
    note = f"plan to commit, without our start-up; seconds: {_medians(moves, 'stages')}"
    yield higher("verified_move_rows_per_s", "rows/s", _rates(pairs), "rivet run --validate", None, note)
    rates = _rates(whole)
    note = "`tiering run to-cold` and rivet, each from its start to its exit"
    yield higher("verified_move_rows_per_s_whole_process", "rows/s", rates, "rivet run --validate", RIVET_MIN, note)
    shares = [(found["stages"]["check"], found["stages"]["copy"]) for found in moves]
    note = "the checkpoint at SEALED beside the copy it guards, in the whole move"
    yield lower("checkpoint_share", "s", shares, "our copy stage", 0.5, note)
    yield _from_segments(ground, table)
    yield _against_pandas(ground, table, moves)
    yield _against_parts(ground, table, moves)


def _from_segments(ground: BenchmarkContext, table: str) -> Row:
    """Move the same rows from a compressed unit, as the shipped policy does."""
    ground.say("the same move from the compressed form")
    with opened(ground.create(PACKED, BIG), YEAR) as (stores, dataset):
        now = OLD + timedelta(days=400)  # not yet due for the lake
        carry_out(stores, begin(stores, dataset, Transition.COMPRESS, now), now)
    pairs = alternate(
        lambda: move_once(ground, PACKED), lambda: _duckdb(ground, BIG, table), ground.pairs, warm_up=False
    )
    ground.drop(PACKED)
    _demand_rows(ground, pairs)
    moves = [ours for ours, _ in pairs]
    note = f"DuckDB reads the plain table; seconds: {_medians(moves, 'stages')}; CPU: {_medians(moves, 'processor')}"
    return higher("verified_move_rows_per_s_compressed", "rows/s", _rates(pairs), "DuckDB COPY", SEGMENTS_MIN, note)


def _medians(moves: list[Found], key: str) -> str:
    return ", ".join(f"{name} {median(found[key][name] for found in moves):.2f}" for name in moves[0][key])


def _against_parts(ground: BenchmarkContext, table: str, moves: list[Found]) -> Row:
    """Measure the unavoidable parts of a move, each on its own."""
    ground.say("the parts of a move, each alone")
    values, environment = _access(ground, BIG)
    psql = {"program": str(ground.stack.postgres.bin / "psql"), "environment": environment}
    parts = [
        ground.child("parts", values=values, table=table, size_bytes=found["bytes"], **psql)
        for found in moves[: ground.repeats]
    ]
    pairs = [(ours["seconds"], sum(alone["parts"].values())) for ours, alone in zip(moves, parts, strict=False)]
    note = f"seconds of each: {_medians(parts, 'parts')}"
    return lower("verified_move_seconds_of_parts", "s", pairs, "its parts, one by one", None, note)


def _against_pandas(ground: BenchmarkContext, table: str, moves: list[Found]) -> Row:
    ground.say("chunked pandas.read_sql")
    out = str(ground.directory / "pandas.parquet")
    rows = min(ground.rows, PANDAS_ROWS_MAX)
    url = ground.stack.postgres.url(BIG)
    found = [ground.child("pandas", url=url, table=table, rows=rows, out=out) for _ in range(ground.repeats)]
    pairs = _rates(list(zip(moves, found, strict=False)))
    note = f"the whole verified move beside chunks of 100,000 rows to Parquet, rate over {rows:,} rows; {INSIDE}"
    return higher("verified_move_rows_per_s_pandas", "rows/s", pairs, "pandas.read_sql", None, note)


def triple_memory(ground: BenchmarkContext) -> Iterator[Row]:
    """Memory once more on a unit of three times as many rows: it must not grow with them."""
    table = ground.warm_database(TRIPLE, 3 * ground.rows)
    ground.say("memory of the copy stage and of the whole move at 3x rows")
    peer = _duckdb(ground, TRIPLE, table)["rss_mb"]
    values = _access(ground, TRIPLE)[0]
    out = ground.directory / "ours.parquet"
    copied = ground.child("export", values=values, table=table, out=str(out))
    note = f"{copied['rows']:,} rows"
    yield at_most("export_peak_rss_mb_3x", "MB", copied["rss_mb"], RSS_MB_MAX, note, peer, "DuckDB COPY")
    moved = move_once(ground, TRIPLE)
    note += ", whole verified move"
    yield at_most("move_peak_rss_mb_3x", "MB", moved["rss_mb"], MOVE_MB_MAX, note, peer, "DuckDB COPY")
    ground.drop(TRIPLE)


def _duckdb(ground: BenchmarkContext, name: str, table: str) -> Found:
    out = str(ground.directory / "duckdb.parquet")
    return ground.child("duckdb", environment=_access(ground, name)[1], table=table, out=out)


def move_once(ground: BenchmarkContext, template: str) -> Found:
    """Move the warm unit of a fresh copy of a database."""
    name = f"bench_move_{next(_numbers)}"
    settings = ground.create(name, template)
    ground.settle()
    running = ground.stack.state.processes()
    servers = {server: running[server].pid for server in ("postgres", "s3")}
    found = ground.child("move", values=as_values(settings), servers=servers)
    ground.drop(name)
    return found


def _move_by_command(ground: BenchmarkContext) -> Found:
    """Like `move_once`, with the command that a user runs."""
    name = f"bench_move_{next(_numbers)}"
    policies = ground.directory / "yearly.yaml"
    policies.write_text(re.sub(rf"(\n  {DATASET}:.*?unit:) 1d", r"\1 1y", POLICIES.read_text(), flags=re.DOTALL))
    values = as_values(ground.create(name, BIG)) | {"policies": str(policies)}
    variables = {f"TIERING_{key.upper()}": value for key, value in values.items()} | {"PYTHONPATH": str(PROJECT)}
    command = [sys.executable, "-c", COMMAND, "run", "to-cold", f"--dataset={DATASET}", f"--at={NOW}", "--json"]
    ground.settle()
    began = time.perf_counter()
    printed = subprocess.check_output(command, cwd=ground.directory, env=os.environ | variables)
    seconds = time.perf_counter() - began
    ground.drop(name)
    return {"seconds": seconds, "rows": sum(receipt["row_count"] for receipt in json.loads(printed)["receipts"])}


def find_rivet() -> str:
    """Find rivet's one program: beside our interpreter, else on PATH."""
    beside = Path(sys.executable).with_name("rivet")
    found = str(beside) if beside.exists() else shutil.which("rivet")
    if found is None:
        raise FileNotFoundError("rivet is not installed: pip install '.[bench]'")
    return found


def _access(ground: BenchmarkContext, name: str) -> tuple[dict[str, str], dict[str, str]]:
    return as_values(ground.place(name)), libpq_environment(ground.stack.postgres.url(name))


def _rates(pairs: list[tuple[Found, Found]]) -> list[tuple[float, float]]:
    return [(ours["rows"] / ours["seconds"], peer["rows"] / peer["seconds"]) for ours, peer in pairs]


def _demand_rows(ground: BenchmarkContext, pairs: list[tuple[Found, Found]]) -> None:
    """Fail if either side lost rows; its speed would be meaningless."""
    counts = {found["rows"] for pair in pairs for found in pair}
    assert counts == {ground.rows}, f"rows written: {counts}, not {ground.rows}"


COPY = ("export_rows_per_s", "parquet_bytes", "export_peak_rss_mb", "export_rows_per_s_avx2")
BESIDE_COPY = ("verified_move_rows_per_s_duckdb", "move_peak_rss_mb")
WHOLE_MOVE = (
    "verified_move_rows_per_s",
    "verified_move_rows_per_s_whole_process",
    "checkpoint_share",
    "verified_move_rows_per_s_compressed",
    "verified_move_rows_per_s_pandas",
    "verified_move_seconds_of_parts",
)
MEMORY = ("export_peak_rss_mb_3x", "move_peak_rss_mb_3x")
GROUPS = (
    Group(COPY, copy_stage, full_only=COPY),
    Group(BESIDE_COPY, move_beside_copy, full_only=BESIDE_COPY),
    Group(WHOLE_MOVE, whole_move, full_only=WHOLE_MOVE),
    Group(MEMORY, triple_memory, full_only=MEMORY),
)
