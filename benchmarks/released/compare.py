"""Moves, a backup, a restore and small commands, beside earlier releases on the same servers."""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks import backup
from benchmarks.flow.commands import COMMAND, cpu_seconds
from benchmarks.ground import VARIABLES, BenchmarkContext, as_values
from benchmarks.growth.cost import FLAT
from benchmarks.moves import bars, ordinary
from benchmarks.moves.documents import BARS_FOR_EACH
from benchmarks.rows import WITH_MONGO, Group, Row, alternate, higher, lower
from benchmarks.world import PROJECT
from tests.suites.upgrade.releases import RELEASES, check_out

RELEASE = "647879d"
LATEST = os.environ.get("BENCH_RELEASE") or RELEASES[-1]
LATEST_MOVES = tuple(
    f"latest.{move}_cpu_s" for move in ("hot_to_warm", "compress", "segments_to_cold", "plain_to_cold")
)
LATEST_DOCUMENTS = "latest.documents_per_s"
TO_LAKE = "released.documents_to_lake_per_cpu_s"
THROUGH_WARM = "f1af5377"
"""The last release whose documents passed through the warm collection on their way to the lake."""
LATEST_BACKUP = "latest.backup_cpu_s"
LATEST_RESTORE = "latest.restore_cpu_s"
RESTORE_SCALE_MIN = 20
"""About 300 MB, so that the restore outweighs the start of its process."""
LATEST_ORDINARY = ("latest.ordinary_cpu_s", "latest.ordinary_elapsed_s")
ORDINARY_ROWS_MIN = 500_000
"""With fewer rows, the fixed cost of twelve units would hide a higher cost per row."""
LATEST_STATUS = "latest.status_cpu_s"
LATEST_QUERY = "latest.query_cpu_s"
NOISE = (1.2, 1.05)
"""What still counts as no slower, at the small and at the full size."""
ELAPSED_NOISE = 1.5
"""The same for elapsed time, which also shows pauses and lock waits, but depends on the disk and other load."""
LATEST_PAIRS = 5
"""Also at the small size, because these rows decide whether `make bench` fails."""
DAY = "released.day_cpu_s"
DOCUMENTS = "released.documents_per_s"
QUERY = "released.small_query_cpu_s"
TENFOLD = ("growth.tenfold_day_cpu_per_row", "growth.tenfold_day_rss_mb")
STATEMENT = "SELECT count(*), max(close) FROM market_bars WHERE symbol = '600007.SH'"
_numbers = itertools.count(1)


def prepare_release(release: str) -> Path:
    """Check out a release, compile its kernels, and return its directory."""
    released = check_out(release, with_benchmarks=True)
    kernels = "tiering.kernels" if (released / "tiering" / "kernels.py").exists() else "tiering.stores.kernels"
    compiling = [sys.executable, "-m", kernels]  # or its first run would be timed with that
    subprocess.run(compiling, cwd=released, env=_environment(released), check=True)
    return released


def _pairs(
    ground: BenchmarkContext, side: Callable[[Path], Callable[[], Any]], *, warm_up: bool, release: str = RELEASE
) -> list[tuple[Any, Any]]:
    released = prepare_release(release)
    return alternate(
        side(PROJECT), side(released), LATEST_PAIRS if release == LATEST else ground.pairs, warm_up=warm_up
    )


def _environment(project: Path) -> dict[str, str]:
    return os.environ | VARIABLES | {"PYTHONPATH": str(project), "GX_ANALYTICS_ENABLED": "false"}


def run_job(ground: BenchmarkContext, project: Path, job: str, database: str, **arguments: Any) -> Any:
    done = subprocess.run(
        [sys.executable, "-P", str(Path(__file__).with_name("job.py")), job],
        input=json.dumps({"values": as_values(ground.place(database)), **arguments}),
        stdout=subprocess.PIPE,
        text=True,
        cwd=project,
        env=_environment(project),
        check=True,
    )
    return json.loads(done.stdout.splitlines()[-1])


def create_database(ground: BenchmarkContext, template: str | None = None) -> str:
    ground.create(name := f"released_{next(_numbers)}", template)
    return name


def _filled(ground: BenchmarkContext, project: Path, symbols: int) -> str:
    run_job(ground, project, "fill_day", name := create_database(ground), symbols=symbols, seed=ground.seed)
    ground.admin("VACUUM (ANALYZE)", name)  # or autovacuum's CPU time counts for whichever move runs next
    return name


def _move_day(ground: BenchmarkContext, project: Path, database: str, **options: bool) -> dict[str, Any]:
    ground.settle()
    postgres = ground.stack.state.processes()["postgres"].pid
    return dict(run_job(ground, project, "move_day", database, postgres=postgres, **options))


def day(ground: BenchmarkContext) -> Iterator[Row]:
    symbols = ground.rows // bars.SESSION_MINUTES

    def once(project: Path, template: str) -> dict[str, float]:
        seconds = _move_day(ground, project, name := create_database(ground, template))["seconds"]
        ground.drop(name)
        ground.say(f"{project.name}: {sum(seconds.values()):.1f} CPU seconds")
        return seconds

    pairs = _pairs(ground, lambda project: partial(once, project, _filled(ground, project, symbols)), warm_up=False)
    steps = " against ".join(
        ", ".join(f"{step} {median(one[step] for one in side):.1f}" for step in side[0])
        for side in zip(*pairs, strict=True)
    )
    totals = [(sum(ours.values()), sum(theirs.values())) for ours, theirs in pairs]
    yield lower(DAY, "s", totals, RELEASE, 0.45, f"{symbols:,} symbols, hot to compressed to the lake: {steps}")


def latest_moves(ground: BenchmarkContext) -> Iterator[Row]:
    """Compare each move of a day with the latest release's."""
    symbols = ground.rows // bars.SESSION_MINUTES

    def once(project: Path, template: str) -> list[float]:
        runs = []
        for compresses in (True, False):
            name = create_database(ground, template)
            runs.append(list(_move_day(ground, project, name, compresses=compresses)["seconds"].values()))
            ground.drop(name)
        compressed, plain = runs
        return [*compressed, plain[-1]]

    def side(project: Path) -> Callable[[], list[float]]:
        return partial(once, project, _filled(ground, project, symbols))

    pairs = _pairs(ground, side, warm_up=False, release=LATEST)
    for index, name in enumerate(LATEST_MOVES):
        seconds = [(ours[index], theirs[index]) for ours, theirs in pairs]
        yield lower(name, "s", seconds, LATEST, ground.size(*NOISE), f"{symbols:,} symbols, PostgreSQL included")


def latest_ordinary(ground: BenchmarkContext) -> Iterator[Row]:
    rows = max(ORDINARY_ROWS_MIN, ground.rows)
    pairs = _pairs(
        ground, lambda project: partial(ordinary.seconds_in, ground, rows, project), warm_up=False, release=LATEST
    )
    note = f"{rows:,} rows of an ordinary table to the lake, in 12 units; PostgreSQL and S3 included"
    for index, (name, margin) in enumerate(zip(LATEST_ORDINARY, (ground.size(*NOISE), ELAPSED_NOISE), strict=True)):
        yield lower(name, "s", [(ours[index], theirs[index]) for ours, theirs in pairs], LATEST, margin, note)


def tenfold_day(ground: BenchmarkContext) -> Iterator[Row]:
    """Move a day with ten times the symbols, beside the usual one."""
    found = []
    for symbols in (factor * ground.rows // bars.SESSION_MINUTES for factor in (1, 10)):
        moved = _move_day(ground, PROJECT, name := _filled(ground, PROJECT, symbols))
        ground.drop(name)
        ground.say(f"{symbols:,} symbols: {moved}")
        found.append((1e6 * sum(moved["seconds"].values()) / symbols / bars.SESSION_MINUTES, moved["rss_mb"]))
    for name, unit, usual, tenfold in zip(TENFOLD, ("µs", "MB"), *found, strict=True):
        yield lower(name, unit, [(tenfold, usual)], "a tenth of it", FLAT, f"{symbols:,} symbols, hot to the lake")


def _document_rates(ground: BenchmarkContext, release: str) -> tuple[list[tuple[float, float]], str]:
    count = max(2000, ground.rows // BARS_FOR_EACH)

    def rate(project: Path) -> float:
        seconds = run_job(
            ground, project, "move_documents", name := create_database(ground), count=count, seed=ground.seed
        )
        ground.drop(name)
        ground.say(f"{project.name}: {seconds:.1f} s")
        return float(count / seconds)

    pairs = _pairs(ground, lambda project: partial(rate, project), warm_up=False, release=release)
    return pairs, f"{count:,} documents to the lake and out of MongoDB"


def latest_documents(ground: BenchmarkContext) -> Iterator[Row]:
    pairs, note = _document_rates(ground, LATEST)
    yield higher(LATEST_DOCUMENTS, "documents/s", pairs, LATEST, 1 / ground.size(*NOISE), note)


def documents(ground: BenchmarkContext) -> Iterator[Row]:
    pairs, note = _document_rates(ground, RELEASE)
    note += "; only ours are kept in a trash collection"
    yield higher(DOCUMENTS, "documents/s", pairs, RELEASE, 3.0, note)


def documents_to_lake(ground: BenchmarkContext) -> Iterator[Row]:
    count = max(20_000, ground.rows // BARS_FOR_EACH)
    servers = [process.pid for process in ground.stack.state.processes().values()]

    def rate(project: Path) -> float:
        name = create_database(ground)
        seconds = run_job(ground, project, "documents_to_lake", name, count=count, seed=ground.seed, servers=servers)
        ground.drop(name)
        ground.say(f"{project.name}: {seconds:.1f} CPU seconds")
        return float(count / seconds)

    pairs = _pairs(ground, lambda project: partial(rate, project), warm_up=False, release=THROUGH_WARM)
    note = f"{count:,} documents from the hot collection to the lake and the trash, all servers included"
    yield higher(TO_LAKE, "documents/s", pairs, THROUGH_WARM, 1.5, note)


def _command_side(ground: BenchmarkContext, words: tuple[str, ...], project: Path) -> Callable[[], float]:
    _move_day(ground, project, name := _filled(ground, project, bars.SYMBOLS))
    variables = {f"TIERING_{key.upper()}": value for key, value in as_values(ground.place(name)).items()}
    variables |= {"TIERING_POLICIES": str(project / "deployments" / "policies.yaml"), "PYTHONPATH": str(project)}
    return partial(cpu_seconds, ground.directory, os.environ | variables, COMMAND, *words)


def small_query(ground: BenchmarkContext) -> Iterator[Row]:
    pairs = _pairs(ground, partial(_command_side, ground, ("query", STATEMENT)), warm_up=True)
    note = "the whole process of `tiering query`, over two hot days and one in the lake"
    yield lower(QUERY, "s", pairs, RELEASE, 0.4, note)


def latest_status(ground: BenchmarkContext) -> Iterator[Row]:
    pairs = _pairs(ground, partial(_command_side, ground, ("status",)), warm_up=True, release=LATEST)
    yield lower(LATEST_STATUS, "s", pairs, LATEST, ground.size(*NOISE), "the whole process of `tiering status`")


def latest_query(ground: BenchmarkContext) -> Iterator[Row]:
    pairs = _pairs(ground, partial(_command_side, ground, ("query", STATEMENT)), warm_up=True, release=LATEST)
    # At either size this is mostly start-up, so it has the small size's margin.
    yield lower(LATEST_QUERY, "s", pairs, LATEST, max(NOISE), "the whole process of `tiering query`")


def latest_backup(ground: BenchmarkContext) -> Iterator[Row]:
    scale = max(3, ground.rows // backup.ROWS_PER_SCALE)
    ground.create(backup.NAME)
    tools = backup.BackupTools(ground)
    tools.pgbench("-i", "-q", "-s", str(scale))
    with tools.streaming():
        pairs = _pairs(ground, lambda project: partial(tools.cpu_seconds_in, project), warm_up=True, release=LATEST)
    note = f"the whole process of a full backup of pgbench's scale {scale}, without the servers"
    yield lower(LATEST_BACKUP, "s", pairs, LATEST, ground.size(*NOISE), note)


def latest_restore(ground: BenchmarkContext) -> Iterator[Row]:
    scale = max(RESTORE_SCALE_MIN, ground.rows // backup.ROWS_PER_SCALE)
    ground.create(backup.NAME)
    tools = backup.BackupTools(ground)
    tools.pgbench("-i", "-q", "-s", str(scale))
    with tools.streaming():
        tools.cpu_seconds_in(check_out(LATEST, with_benchmarks=True))  # both sides can read the release's format
    pairs = _pairs(ground, lambda project: partial(tools.restore_cpu_seconds_in, project), warm_up=True, release=LATEST)
    note = f"the whole process of a restore of pgbench's scale {scale}, without the object store"
    yield lower(LATEST_RESTORE, "s", pairs, LATEST, ground.size(*NOISE), note)


GROUPS = (
    Group((DAY,), day, full_only=(DAY,)),
    Group(TENFOLD, tenfold_day, full_only=TENFOLD),
    Group((DOCUMENTS,), documents, full_only=(DOCUMENTS,), services=WITH_MONGO),
    Group((TO_LAKE,), documents_to_lake, services=WITH_MONGO),
    Group((QUERY,), small_query),
    Group(LATEST_MOVES, latest_moves),
    Group((LATEST_DOCUMENTS,), latest_documents, services=WITH_MONGO),
    Group((LATEST_BACKUP,), latest_backup),
    Group((LATEST_RESTORE,), latest_restore),
    Group(LATEST_ORDINARY, latest_ordinary),
    Group((LATEST_STATUS,), latest_status),
    Group((LATEST_QUERY,), latest_query),
)
