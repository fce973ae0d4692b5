"""The long version of the demo, `tiering demo --full`.

It takes all six classes of sample data through every kind of move between storage tiers, with deliberate faults. It
also demonstrates recovery from backups, scaling and failover.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

from deployments.demo import bars, classes, data, masters, recovery, regions
from deployments.demo.expectations import DAYS, RELEASED, SEED, SYMBOLS, WAVES, DemoExpectations, compute_expectations
from deployments.demo.report import DemoReport
from deployments.demo.runs import Demo
from deployments.demo.terminal import say, step
from tiering.lifecycle import accept_expiries
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.compliance import lift_hold, place_hold
from tiering.model.recovery import round_up_to_second
from tiering.model.text import plural

LATE_ROWS = 25


def play(demo: Demo) -> None:
    """Run the steps of the full demo, and print a summary of what was moved. Raises DemoFailed on an unexpected
    result.
    """
    expected = compute_expectations(demo.stores.policies, demo.now)
    report = DemoReport()
    source = _load_data(demo)
    before, with_late = _run_transitions(demo, expected, report)
    later = demo.now + timedelta(days=38)  # past the undo window, the restore window and the grace period
    for dataset in demo.stores.policies.datasets:  # years expired in one run, which is unusual but intended
        accept_expiries(demo.stores, dataset, "demo")
    _run_wave(demo, report, [("sweep", "all")], later)

    step("Query the index bars and compare them with the source files")
    data.require_cold(demo.stores, bars.INDEX, max(bar.day for bar in source))
    bars.require_equal(bars.query_all(demo.stores), source, "the query result")
    say(f"{len(source):,} bars from the cold tier, equal to the source to the last digit")
    step("Compare every row and document that has not expired with the inventory")
    kept_count, expired_count = data.require_nothing_lost(demo.stores, before, with_late)
    say(f"{kept_count:,} present, each once and unchanged; {expired_count:,} expired by policy; 0 lost")
    _check_classes(demo, expected, later)
    step("fsck --deep: check the ledger against PostgreSQL, MongoDB, Iceberg and the bucket")
    say(data.require_clean_fsck(demo.stores, later))
    _run_recovery_scenes(demo)
    _scale_and_fail_over(demo)
    step("Summary of the moves")
    report.show()


def _load_data(demo: Demo) -> list[bars.DailyBar]:
    step(f"Seed history of all classes: {SYMBOLS} symbols, {DAYS} days per age range, seed {SEED}")
    data.install(demo.stores, demo.now)
    for seeded in data.seed(demo.stores, demo.now):
        say(f"{seeded.dataset}: {plural(seeded.rows, 'row')} in {plural(seeded.units, 'unit')}")
    step("Load the daily bars of the S&P 500 and the NASDAQ, 1999 to 2018")
    source = bars.read(bars.SP500, bars.NASDAQ)
    price = Decimal(1)
    bars.load(demo.stores, bars.INDEX, source, demo.place)
    # Ages count back from the newest row: with a bar of today, all the others are old enough for the lake.
    bars.load(
        demo.stores,
        bars.INDEX,
        [bars.DailyBar("^DEMO", demo.now.date(), price, price, price, price, 0)],
        demo.place,
        "demo",
    )
    say(f"{len(source):,} bars. Source: {bars.CREDIT}.")
    return source


def _run_transitions(
    demo: Demo, expected: DemoExpectations, report: DemoReport
) -> tuple[data.RowInventory, data.RowInventory]:
    """Run every kind of move, with invalid rows, a legal hold and late rows added.

    Return the row counts and hashes from before and after the late rows were inserted.
    """
    stores = demo.stores
    bad_bars = expected.bad_bars
    bad_news = expected.bad_news
    held = expected.held
    step("Add faults: a low above its high, a sentiment of 7.5, a legal hold past the retention")
    data.corrupt_bar(stores, bad_bars)
    classes.insert_invalid_news(stores, bad_news)
    place_hold(stores, held.dataset, held.begin, "demo: case 12/2026", "demo")
    say(f"invalid: {bad_bars.name}, {bad_news.name}; held: {held.name}")
    before = data.take_inventory(stores)
    say(f"inventory: {before.rows:,} rows and documents in {len(before.groups):,} hours")

    for wave in WAVES:
        _run_wave(demo, report, wave, demo.now)
    data.require_quarantined(stores, {bad_bars: "low", bad_news: "sentiment"})
    data.require_held(stores, held, demo.now)
    say(f"{bad_bars.name} and {bad_news.name} are in quarantine, the other units moved; {held.name} is held")

    step(f"Insert {LATE_ROWS} late rows and a late document; release the quarantine and the hold")
    *late_bars, late_news = expected.late
    data.insert_late(stores, late_bars, LATE_ROWS)
    classes.insert_late_news(stores, late_news)
    names = ", ".join(unit.name for unit in expected.late)
    say(f"late rows for {names}")
    lifecycle.release_unit(stores, bad_bars, "demo", "demo: the low is as the exchange sent it")
    lifecycle.release_unit(stores, bad_news, "demo", "demo: this source uses another scale")
    with_late = data.take_inventory(stores)
    lift_hold(stores, held.dataset, held.begin, "demo: case closed", "demo")
    for wave in RELEASED:
        _run_wave(demo, report, wave, demo.now)
    data.require_merged(stores, expected.late)
    data.require_no_moves_due(stores, demo.now)
    say(f"{names} are now generation 2; no move is due")
    return before, with_late


def _check_classes(demo: Demo, expected: DemoExpectations, later: datetime) -> None:
    step("Query cold documents; read object locks and storage classes from the object store")
    say(classes.query_cold_news(demo.stores))
    say(classes.require_lock(demo.stores))
    say("charts: " + classes.require_storage_classes(demo.stores, expected.charts))
    classes.show_tiers(demo.stores)
    step(f"Erase {expected.person} from every tier")
    say(*classes.erase_person(demo.stores, expected, later))


def _run_recovery_scenes(demo: Demo) -> None:
    """Run the demo's backup, point-in-time recovery and disaster recovery test.

    These steps use the servers' real clocks instead of the demo's time, `demo.now`.
    """
    with recovery.run_archiving(demo.stores, demo.settings, with_oplog=True) as archive:
        step("Back up PostgreSQL, MongoDB and Redis, encrypted; archive the WAL and the oplog")
        recovery.back_up(archive)
        step("Point-in-time recovery (PITR): corrupt a row, restore to before that, repair the row")
        recovery.corrupt_and_restore(archive)
        step("Disaster recovery drill: rebuild PostgreSQL and Redis from the backup bucket alone")
        archive.await_archived()
        demo.run({"dr-drill/tier-1": {"at": round_up_to_second(datetime.now(UTC)).isoformat()}})
        recovery.show_drill(archive.catalogue, demo.settings)


def _scale_and_fail_over(demo: Demo) -> None:
    step("Add a Redis master and remove it again, while sessions are written")
    masters.scale_redis(demo.settings)
    step("Lose a region: fail over to another one, and bring the old one back as a replica")
    regions.lose_region(demo.place / "regions")


def _run_wave(demo: Demo, report: DemoReport, wave: Sequence[tuple[str, str]], at: datetime) -> None:
    """Run deployments concurrently, as their schedules would, and record what they did."""
    step(f"Run {' and '.join(dict.fromkeys(flow for flow, _ in wave))} as of {at:%Y-%m-%d %H:%M} UTC")
    parameters: dict[str, dict[str, Any]] = {f"{flow}/{name}": {"at": at.isoformat()} for flow, name in wave}
    mark = data.database_time(demo.stores)
    runs = demo.run(parameters)
    receipts = data.receipts_since(demo.stores, mark)
    report.add_moves(receipts)
    if receipts:  # a sweep moves nothing
        say(f"{plural(len(receipts), 'unit')}, {plural(sum(receipt.row_count for receipt in receipts), 'row')}")
    for run in runs:
        flow = run.deployment.partition("/")[0]
        report.add_run(flow, run.wall_s, run.start_s)
        if flow == "sweep":
            report.add_sweep(*data.swept_since(demo.stores, mark), run.wall_s - run.start_s)
