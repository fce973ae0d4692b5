"""The rows of the benchmark report: our value, a peer's, and the target."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from statistics import median

from benchmarks.ground import BenchmarkContext

WITH_MONGO = ("postgres", "s3", "mongo")

AIMS = frozenset(
    {
        "verified_move_rows_per_s_duckdb",
        "verified_move_rows_per_s_compressed",
        "verified_move_rows_per_s_whole_process",
        "export_rows_per_s",
        "export_rows_per_s_avx2",
        "ordinary_rows_per_s",
        "events_beside_copy_rows_per_s",
        "constraints.serial_12_ranges",
        "constraints.serial_120_ranges",
        "constraints.uuid_12_ranges",
        "constraints.uuid_120_ranges",
        "documents.hot_to_warm_per_cpu_s",
        "documents.warm_to_cold_per_s",
        "backup.full_whole_process",
        "flow.idle_stack_mb",
        "gateway.total_mb",
        "owner.narrow_server_cpu_s",
        "owner.events_server_cpu_s",
        "access.miss_p50",
        "access.write_through_p50",
        "access.write_behind_rows",
        "access.write_behind_copy",
        "access.query_near_symbol_cpu_s",
        "released.client_import_cpu_s",
        "released.day_cpu_s",
        "released.documents_per_s",
        "released.small_query_cpu_s",
        "tpch.default_cpu_s",
    }
)
"""The rows whose targets no release has reached on every machine. A miss within MACHINE_SPREAD is only printed."""

TIME_UNITS = frozenset({"min", "s", "ms", "CPU ms", "cores"})
MACHINE_SPREAD = 3
"""Machines differ by this factor in speed, so a smaller miss of an absolute time shows no regression."""
OWNER_WAITS = ("existing.", "regions.")
"""Prefixes of the rows that time blocked writes, outages and lag. Their targets hold on every machine."""


@dataclass(frozen=True)
class Row:
    """One line. A row without a target (`bar`) is for information and `ok`; `note` says how it was measured.

    `ours` is None if it was not measured. `full_bar` is a target that was not evaluated, as it needs full size.
    `is_within_spread` says that the value is within MACHINE_SPREAD of its target, and `is_machine_time` that the
    target is an absolute time, which a slow machine can miss.
    """

    name: str
    unit: str
    ours: float | None
    peer: float | None
    peer_name: str
    ratio: float | None
    bar: float | None
    ok: bool
    note: str = ""
    full_bar: float | None = None
    is_within_spread: bool = False
    is_machine_time: bool = False

    @property
    def is_aim(self) -> bool:
        """Whether a missed target is only printed."""
        return self.is_within_spread and (self.name in AIMS or self.is_machine_time)

    def without_verdict(self) -> Row:
        """The row for information only, measured at a size for which its target says nothing."""
        return replace(self, bar=None, ok=True, full_bar=self.bar)

    def as_json(self) -> dict[str, object]:
        """The row as build/bench.json keeps it."""
        numbers = {"ours": rounded(self.ours), "peer": rounded(self.peer)}
        told = {"peer_name": self.peer_name, "ratio": rounded(self.ratio), "bar": self.bar, "ok": self.ok}
        return {"name": self.name, "unit": self.unit, **numbers, **told, "full_bar": self.full_bar, "note": self.note}


@dataclass(frozen=True)
class Group:
    """Rows that are measured together, in this order, by one process.

    Attributes:
        full_only: the rows whose targets are evaluated only at full size.
        services: the servers of `BenchmarkContext.stack` that it needs.
    """

    names: tuple[str, ...]
    run: Callable[[BenchmarkContext], Iterator[Row]]
    full_only: tuple[str, ...] = ()
    services: tuple[str, ...] = ("postgres", "s3")


def rounded(number: float | None) -> float | None:
    """Round to four significant digits."""
    return None if number is None else float(f"{number:.4g}")


def alternate[Result](
    ours: Callable[[], Result], peer: Callable[[], Result], repeats: int, *, warm_up: bool = True
) -> list[tuple[Result, Result]]:
    """Run ours, peer, ours, peer … in the same minutes, so that a neighbour on the machine disturbs both alike."""
    pairs = [(ours(), peer()) for _ in range(repeats + warm_up)]
    return pairs[warm_up:]


def higher(name: str, unit: str, pairs: list[tuple[float, float]], peer_name: str, bar: float | None, note: str) -> Row:
    """A rate beside a peer's: the median of the pairs' ratios must be at least the target."""
    ratio = median(ours / peer for ours, peer in pairs)
    return _row(name, unit, pairs, peer_name, ratio, bar, bar is None or ratio >= bar, note)


def lower(name: str, unit: str, pairs: list[tuple[float, float]], peer_name: str, bar: float | None, note: str) -> Row:
    """A cost beside a peer's: the median of the pairs' ratios must be at most the target."""
    ratio = median(ours / peer for ours, peer in pairs)
    return _row(name, unit, pairs, peer_name, ratio, bar, bar is None or ratio <= bar, note)


def at_most(name: str, unit: str, ours: float, bar: float | None, note: str, peer: float | None, peer_name: str) -> Row:
    """A value that must stay under an absolute target; a peer's is shown beside it."""
    ratio = ours / peer if peer else None
    ok = bar is None or ours <= bar
    row = Row(name, unit, ours, peer, peer_name, ratio, bar, ok, note, is_within_spread=_is_within_spread(ours, bar))
    return replace(row, is_machine_time=unit in TIME_UNITS and not name.startswith(OWNER_WAITS))


def flat(name: str, small: list[float], big: list[float], bar: float, note: str) -> Row:
    """A cost that must not grow with the rows: medians over several units of 10× and of 1× rows."""
    ours = median(big)
    peer = median(small)
    return Row(name, "s", ours, peer, "ours at 1x rows", ours / peer, bar, ours / peer <= bar, note)


def _row(
    name: str,
    unit: str,
    pairs: list[tuple[float, float]],
    peer_name: str,
    ratio: float,
    bar: float | None,
    ok: bool,
    note: str,
) -> Row:
    ours = median(p[0] for p in pairs)
    peer = median(p[1] for p in pairs)
    return Row(name, unit, ours, peer, peer_name, ratio, bar, ok, note, is_within_spread=_is_within_spread(ratio, bar))


def _is_within_spread(value: float, bar: float | None) -> bool:
    return bar is not None and bar / MACHINE_SPREAD <= value <= bar * MACHINE_SPREAD
