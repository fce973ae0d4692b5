"""The demo's story, from empty directories to a report, and the stopping of all that it started."""

from __future__ import annotations

import errno
import os
import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from rich.console import Console

from deployments import bringup, interrupts
from deployments.demo import report as demo_report
from deployments.demo import runs as demo_runs
from deployments.demo.expectations import DAYS, RELEASED, SEED, SYMBOLS, WAVES, Expected, Impossible, expect
from tiering.embedded import Stack, find_given_services
from tiering.embedded.processes import is_running
from tiering.errors import TieringError

PLACE = Path("build") / "demo"
REGIONS = "regions"
"""Two of them and a witness, with servers of their own, below that place."""
SPACE_BYTES, FULL_BYTES = 3_000_000_000, 50_000_000
SERIES = {"^GSPC": "sp500", "^IXIC": "nasdaq"}
LATE_ROWS = 25

out = Console(highlight=False, width=None if sys.stdout.isatty() else 120)


@dataclass
class Demo:
    """What the steps share: servers, open stores, the one instant, what must come of it, and what was seen so far."""

    stack: Stack
    prefect: Any
    stores: Any
    now: datetime
    expected: Expected
    report: demo_report.Report


def play(at: datetime | None, *, keep: bool) -> str:
    """Play the story and stop everything; return why it failed, or nothing."""
    place, failure = PLACE.resolve(), "interrupted"
    try:
        _play(place, at)
        failure = ""
    except (demo_report.Broken, Impossible, TieringError) as exc:
        failure = " ".join(str(exc).split())
    except OSError as exc:
        failure = f"{type(exc).__name__}: {exc}"
        if exc.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
            failure = f"cannot write {exc.filename or place}: run it in a directory of your own"
    except Exception as exc:  # said in the one line that everybody looks at; the traceback is for the rest of us
        out.print_exception()
        failure = f"{type(exc).__name__}: {exc}"
    finally:
        if failure and place.exists() and shutil.disk_usage(place).free < FULL_BYTES:
            # Whatever fell first, and could not even log why.
            failure = f"the disk of {place} is full: free {SPACE_BYTES / 1e9:.0f} GB, or run it elsewhere"
        if not keep:
            interrupts.ignore_interrupts()
            _stop(place, keep_data=bool(failure))
    return failure


def stop_kept() -> str:
    """Stop what a demo left running that was told to."""
    _down(PLACE.resolve())
    return ""


def _down(place: Path) -> None:
    """Stop the servers of the demo, and those of its regions, which a killed one left."""
    if (regions := place / REGIONS).exists():
        Stack(regions / "stack").down()
    bringup.down(place / "stack", _say)


def _say(name: str, news: str) -> None:
    out.print(f"  {name}: {news}", markup=False, style="dim")


@contextmanager
def _step(title: str) -> Iterator[None]:
    out.print(f"\n[bold]== {title}[/bold]")
    began = time.monotonic()
    yield
    out.print(f"   {time.monotonic() - began:.1f} s", style="dim")


def _stop(place: Path, *, keep_data: bool) -> None:
    """Stop every server, whatever happened and whoever still listens; data and logs stay only after a failure."""
    if not place.exists():
        return
    try:
        out.print("\n[bold]== stopping everything[/bold]")
    except (OSError, SystemExit):  # the terminal is closed, or `| head` has seen enough
        sys.stdout = open(os.devnull, "w")  # noqa: SIM115 - until the end of the process
    try:
        _down(place)
    except (TieringError, OSError, ValueError) as exc:  # e.g. no room to note that a server is stopped
        out.print(f"   {exc}", markup=False)
    finally:
        interrupts.end_children()
    if keep_data:
        out.print(f"   data and logs are kept in {place}")
    else:
        shutil.rmtree(place, ignore_errors=True)


def _play(place: Path, at: datetime | None) -> None:
    if given := find_given_services():
        # It plants bad rows and expires old ones: not on servers that hold somebody's data.
        raise demo_report.Broken(
            f"the environment names servers of your own ({', '.join(sorted(given))}): unset TIERING_*_URL"
        )
    with _step("bringing servers, Prefect, deployments and worker up"):
        stack = _bring_up(place)
    from tiering.plan.policies import parse_policies
    from tiering.stores.opening import open_stores

    file = place / "deployments" / "policies.yaml"
    text = file.read_text(encoding="utf-8")
    policies = parse_policies(text, str(file))
    now = (at or datetime.now(UTC)).replace(second=0, microsecond=0)
    with demo_runs.connected(stack) as prefect, open_stores(stack.settings(), policies) as stores:
        demo = Demo(stack, prefect, stores, now, expect(policies, now), demo_report.Report(out))
        _tell_story(demo, place)
        _survive(demo, text)
        _grow_and_fail_over(demo, place)
        demo.report.show()


def _bring_up(place: Path) -> Stack:
    stack_directory = place / "stack"
    if stack_directory.exists():
        _down(place)
        shutil.rmtree(place)
    (place / "deployments").mkdir(parents=True)
    free = shutil.disk_usage(place).free
    if free < SPACE_BYTES:
        need = f"it takes {SPACE_BYTES / 1e9:.0f}: free some, or run it elsewhere"
        raise demo_report.Broken(f"{free / 1e9:.1f} GB are free for {place}, and {need}")
    shutil.copy(bringup.PROJECT / "prefect.yaml", place)
    for file in (bringup.PROJECT / "deployments").glob("*.yaml"):
        shutil.copy(file, place / "deployments")
    # Any free port, not 4200: that is for `make up`, which may be running or just starting.
    Stack(stack_directory).state.port(bringup.SERVER)
    timings = bringup.up(stack_directory, place, _say, guarded=False)  # the disaster's own part begins that later
    out.print(
        f"   servers {timings.stack_s} s, Prefect server {timings.server_s} s, "
        f"deployments {timings.deploy_s} s, worker {timings.worker_s} s"
    )
    stack = Stack(stack_directory)
    down = [name for name, process in stack.status().items() if process is None or not is_running(process)]
    if down:
        raise demo_report.Broken(f"not running: {', '.join(down)}")
    return stack


# -- the story --------------------------------------------------------------------------------------------------


def _tell_story(demo: Demo, place: Path) -> None:
    from deployments.demo import data

    with _step("installing schemas, ledger and tables"):
        data.install(demo.stores, demo.now)
    with _step(f"seeding history in all age ranges: {SYMBOLS} symbols, {DAYS} days per range, seed {SEED}"):
        for seeded in data.seed(demo.stores, demo.now):
            out.print(f"   {seeded.dataset}: {seeded.rows:,} rows in {seeded.units} units")
    with _step("loading daily S&P 500 and NASDAQ bars from 1999 on (package arch), digits as in the source"):
        source = data.load_series(demo.stores, SERIES, place, demo.now)
        out.print(f"   index_bars: {len(source):,} rows; a bar of today keeps the series' clock going")
    before, expected = _make_trouble(demo)

    later = demo.now + timedelta(days=3)  # past undo window and grace
    _run(demo, [("sweep", "all")], at=later)

    with _step("asking the whole index series back and comparing it with its source"):
        count = data.demand_series(demo.stores, source)
        out.print(f"   {count:,} bars from the cold tier, equal to the source to the last digit")
    with _step("comparing every row and document that has not expired with the inventory, byte for byte"):
        kept, expired = data.demand_nothing_lost(demo.stores, before, expected)
        out.print(f"   {kept:,} there, each once and unchanged; {expired:,} expired by policy; 0 lost")
    _prove_classes(demo, later)
    with _step("checking ledger, PostgreSQL, MongoDB, Iceberg and bucket against each other, every byte"):
        out.print("   " + data.demand_sound(demo.stores, later))


def _make_trouble(demo: Demo) -> tuple[Any, Any]:
    """Run every transition, with bad units, a hold and late rows; return what there was before and after these."""
    from deployments.demo import classes, data

    bad, bad_news, held = demo.expected.bad_bars, demo.expected.bad_news, demo.expected.held
    with _step("planting trouble: a low above its high, a sentiment of 7.5, a legal hold on a unit past its retention"):
        data.spoil(demo.stores, bad)
        classes.spoil_news(demo.stores, bad_news)
        data.hold(demo.stores, held, "demo: case 12/2026")
        out.print(f"   bad: {bad.name}, {bad_news.name} · held: {held.name}")
        before = data.take_inventory(demo.stores)
        out.print(f"   inventory taken: {before.rows:,} rows and documents of {len(before.groups):,} hours")

    for wave in WAVES:
        _run(demo, wave)
    data.demand_quarantined(demo.stores, {bad: "low", bad_news: "sentiment"})
    data.demand_held(demo.stores, held, demo.now)
    out.print(f"   {bad.name} and {bad_news.name} are in quarantine, the others went on; {held.name} is held")

    with _step(f"{LATE_ROWS} rows and a document come late for warm and cold units; the bad ones are released"):
        *late_bars, late_news = demo.expected.late
        data.insert_late(demo.stores, late_bars, LATE_ROWS)
        classes.insert_late_news(demo.stores, late_news)
        names = ", ".join(unit.name for unit in demo.expected.late)
        out.print(f"   late for {names}")
        data.release(demo.stores, bad, "demo: the low is as the exchange sent it")
        data.release(demo.stores, bad_news, "demo: the scale is another one")
        expected = data.take_inventory(demo.stores)
        data.lift(demo.stores, held)
        out.print(f"   the hold on {held.name} is lifted")
    for wave in RELEASED:
        _run(demo, wave)
    data.demand_merged(demo.stores, demo.expected.late)
    data.demand_settled(demo.stores, demo.now)
    out.print(f"   {names} are generation 2 now; nothing more is due anywhere")
    return before, expected


def _prove_classes(demo: Demo, later: datetime) -> None:
    from deployments.demo import classes

    with _step("one query over cold documents; locks and storage classes as the object store tells them"):
        out.print("   " + classes.ask_cold_news(demo.stores))
        out.print("   " + classes.demand_lock(demo.stores))
        out.print("   charts: " + classes.demand_classes(demo.stores, demo.expected.charts))
    demo.report.show_classes(classes.table_of_classes(demo.stores))
    with _step(f"erasing {demo.expected.person} from every tier"):
        for told in classes.erase_person(demo.stores, demo.expected, later):
            out.print("   " + told)


def _survive(demo: Demo, policies: str) -> None:
    """Back up, corrupt a row and bring it back, drill the loss of tier 1: by the servers' clocks, whatever `now` is."""
    from deployments.demo import recovery

    with recovery.guarded(demo.stores, demo.stack.settings(), policies) as guard:
        with _step("backing every store up: encrypted, hashed, from then on with every change"):
            for told in recovery.back_up(guard):
                out.print("   " + told)
        with _step("corrupting a row, bringing the moment before back, repairing it from there"):
            for told in recovery.corrupt_and_restore(guard):
                out.print("   " + told)
        with _step("prefect deployment run dr-drill/tier-1: from the backup bucket and its key alone"):
            guard.beat_on(2)
            _run_deployments(demo, ["dr-drill/tier-1"], datetime.now(UTC))
            out.print("   " + recovery.evidence_of(guard))


def _grow_and_fail_over(demo: Demo, place: Path) -> None:
    """Scale Redis under an application; then lose a region, which has servers of its own."""
    from deployments.demo import masters, regions

    settings = demo.stack.settings().model_copy(
        update={"policies": place / "deployments" / "policies.yaml", "journal_dir": place / "journal"}
    )
    with _step("adding a Redis master and taking it away, while sessions are written"):
        for told in masters.scale_redis(settings):
            out.print("   " + told)
    with _step("losing a region: another one takes over, and the old one follows it"):
        for told in regions.lose_region(place / REGIONS):
            out.print("   " + told)


def _run(demo: Demo, wave: Sequence[tuple[str, str]], at: datetime | None = None) -> None:
    """Run deployments as their schedules would, side by side, wait for all, and note what they did."""
    from deployments.demo import data

    instant = at or demo.now
    names = [f"{flow}/{name}" for flow, name in wave]
    with _step(f"prefect deployment run --param at={instant:%Y-%m-%dT%H:%MZ} {' · '.join(names)}"):
        mark = data.database_time(demo.stores)
        ended = _run_deployments(demo, names, instant)
        receipts = data.receipts_since(demo.stores, mark)
        demo.report.note(receipts)
        for run in ended:
            flow = run.deployment.partition("/")[0]
            demo.report.note_run(flow, run.wall_s, run.start_s)
            if flow == "sweep":
                demo.report.note_sweep(*data.swept_since(demo.stores, mark), run.wall_s - run.start_s)


def _run_deployments(demo: Demo, names: Sequence[str], instant: datetime) -> list[demo_runs.Ended]:
    from deployments.demo import data

    wanted: dict[str, dict[str, Any]] = {name: {"at": instant.isoformat()} for name in names}
    if "archive/all" in wanted:  # what has files; to look at each of the others takes a second
        wanted["archive/all"]["data_class"] = "analysis_results"
    return demo_runs.run(
        demo.stack,
        demo.prefect,
        wanted,
        lambda: data.read_progress(demo.stores),
        lambda told: out.print(f"   {told}", markup=False),
    )
