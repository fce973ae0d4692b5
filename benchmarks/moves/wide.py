"""The peak memory of moving a unit of wide rows to the lake, summing it there, and bringing it back."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from typing import Any

import psutil

from benchmarks.ground import BenchmarkContext
from benchmarks.moves.footprint_tables import policy_text
from benchmarks.rows import Group, Row, at_most, lower
from tests.support.setups.installation import NOW, Installation

PEAK_MB_MAX = 600.0
GROWTH_MAX = 1.1
UNIT_BYTES = 64 << 20
"""Eight sorted runs, and enough of the largest rows for the three readers, their queue and the sort."""
ROW_BYTES = {"1kb": 1 << 10, "20kb": 20 << 10, "256kb": 256 << 10, "8mb": 8 << 20}
MIXED_BYTES = dict.fromkeys(ROW_BYTES.values(), UNIT_BYTES // 16) | {ROW_BYTES["8mb"]: UNIT_BYTES}
UNITS = {
    (f"wide_{name}_peak_rss_mb", f"wide_{name}_10x_peak_rss_mb"): {size: UNIT_BYTES} for name, size in ROW_BYTES.items()
} | {("wide_mixed_peak_rss_mb", "wide_10x_peak_rss_mb"): MIXED_BYTES}
"""The names of a unit's two results, and its bytes in rows of each size."""

TABLE = f"""CREATE TABLE public.wide (id uuid PRIMARY KEY, at timestamptz NOT NULL, body text);
CREATE INDEX ON public.wide (at);
INSERT INTO public.wide VALUES (gen_random_uuid(), '{NOW}', NULL)"""
# The keys are in no order, so every run takes part in the whole merge.
FILL = """INSERT INTO public.wide
SELECT hash::uuid, timestamptz '2024-01-01Z' + interval '30 d' * n / (total / size) AS at, repeat(hash, size / 32)
FROM unnest(%s, %s) s (size, total), generate_series(1, total / size) n, md5(size || ' ' || n) hash ORDER BY at"""
SUM = "SELECT count(*), sum(length(body))::bigint, min(left(body, 32)) FROM wide"
_numbers = itertools.count(1)


def _run_command(context: BenchmarkContext, peaks: dict[str, float], *words: str) -> Any:
    """Run a command in a new process. Record its peak memory, and the private memory of the largest backend."""
    server = psutil.Process(context.stack.state.processes()["postgres"].pid)
    with ThreadPoolExecutor(1) as pool:
        job = pool.submit(context.child, "command", directory=str(context.directory), words=words)
        while wait([job], 0.25).not_done:
            with suppress(psutil.NoSuchProcess):
                for memory in (backend.memory_info() for backend in server.children()):
                    peaks["PostgreSQL"] = max(peaks.get("PostgreSQL", 0), (memory.rss - memory.shared) / 2**20)
    peaks[words[0]] = job.result()["rss_mb"]
    return job.result()["document"]


def _round_trip(context: BenchmarkContext, totals: Mapping[int, int]) -> tuple[float, str]:
    """Take a unit with these bytes in rows of each size there and back. Return the highest peak, and a note of all."""
    name = f"bench_wide_{next(_numbers)}"
    peaks = dict[str, float]()
    site = Installation.configured(context.create(name), context.directory)
    context.admin(f"ALTER DATABASE {name} SET default_toast_compression = lz4")  # pglz would take most of the time
    (site.directory / "deployments" / "policies.yaml").write_text(policy_text("wide"))
    site.sql(TABLE)
    site.sql(FILL, (list(totals), list(totals.values())))
    (expected,) = site.sql(SUM)
    site.ok("install")
    _run_command(context, peaks, "run", "to-cold", "--dataset", "wide", "--at", NOW.isoformat())
    assert site.sql("SELECT tier::text, row_count FROM tiering.unit") == [("cold", expected[0] - 1)]
    assert _run_command(context, peaks, "query", SUM)["rows"] == [list(expected)]
    _run_command(context, peaks, "untier", "wide")
    assert site.sql(SUM) == [expected]
    context.drop(name)
    note = f"{expected[0] - 1:,} rows: " + ", ".join(f"{process} {peak:.0f}" for process, peak in peaks.items())
    context.say(note)
    return max(peaks.values()), note


def _memory_group(names: tuple[str, str], totals: Mapping[int, int]) -> Group:
    def measure(context: BenchmarkContext) -> Iterator[Row]:
        peak, note = _round_trip(context, totals)
        yield at_most(names[0], "MB", peak, PEAK_MB_MAX, note, None, "")
        tenfold_peak, note = _round_trip(context, {size: 10 * total for size, total in totals.items()})
        yield lower(names[1], "MB", [(tenfold_peak, peak)], "ours at 1x rows", GROWTH_MAX, note)

    return Group(names, measure)


GROUPS = tuple(_memory_group(names, totals) for names, totals in UNITS.items())
