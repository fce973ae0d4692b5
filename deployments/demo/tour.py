"""The short, default version of the demo, which moves S&P 500 price bars through all storage tiers.

It also runs a query, a backup, a point-in-time recovery and a disaster recovery test. Every result is compared with the
file that the bars came from. The age of a row is measured from the dataset's newest row, here 31 December 2018, so each
year ends up in the same tier whenever the demo is run.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime

from deployments.demo import bars, data, recovery, terminal
from deployments.demo.bars import INDEX, DailyBar
from deployments.demo.report import DemoFailed
from deployments.demo.runs import Demo
from deployments.demo.terminal import say, step
from tiering.lifecycle import api as lifecycle
from tiering.model import Tier
from tiering.model.backup import BackupState, StoreName
from tiering.model.recovery import round_up_to_second
from tiering.model.text import format_bytes
from tiering.stores.postgres.connection import Postgres, execute, fetch

HOT_FROM = 2018
WARM_FROM = 2016
"""The earliest years whose bars should be hot (under 7 days old) and warm (under 2 years old).

Bars move a year at a time, and a year's age is counted from its end.
"""

LIVE = "market_bars"
"""The dataset that the trading API reads, and that the drill queries."""
WRITTEN = 3

DEPLOYMENTS = (
    "hot-to-warm/market-data",
    "warm-to-cold/market-data",
    "backup/postgresql-full",
    "backup/redis-full",
    "dr-drill/tier-1",
)
"""Only these are deployed; deploying the others would take a tenth of the demo's time."""


def play(demo: Demo) -> None:
    """Run the steps of the short demo. Raises DemoFailed on an unexpected result."""
    source = bars.read(bars.SP500)
    _move_through_tiers(demo, source)
    _query_all_tiers(demo, source)
    with recovery.run_archiving(demo.stores, demo.settings, with_oplog=False) as archive:
        _back_up(demo, archive)
        _restore(demo, archive, source[-WRITTEN:])
        _run_drill(demo, archive, source[-WRITTEN:])


def _move_through_tiers(demo: Demo, source: Sequence[DailyBar]) -> None:
    step("Load the daily bars of the S&P 500 into the hot tier (PostgreSQL)")
    data.install(demo.stores, demo.now)
    bars.load(demo.stores, INDEX, source, demo.place)
    say(f"{len(source):,} bars from {source[0].day} to {source[-1].day}. Source: {bars.CREDIT}.")
    _require_tiers(demo, source, hot_from=0, warm_from=0)

    parameters = {"dataset": INDEX, "at": demo.now.isoformat()}
    step("Hot -> warm: move the years that ended more than 7 days before the newest bar")
    demo.run({"hot-to-warm/market-data": parameters})
    _require_tiers(demo, source, HOT_FROM, warm_from=0)

    step("Warm -> cold: export the years older than 2 years to the lake (Parquet and Iceberg on S3)")
    demo.run({"warm-to-cold/market-data": parameters})
    _require_tiers(demo, source, HOT_FROM, WARM_FROM)
    say(f"fsck --deep: {data.require_clean_fsck(demo.stores, demo.now)}.")


def _tier_of_year(year: int, hot_from: int, warm_from: int) -> Tier:
    if year >= hot_from:
        return Tier.HOT
    return Tier.WARM if year >= warm_from else Tier.COLD


def _require_tiers(demo: Demo, source: Sequence[DailyBar], hot_from: int, warm_from: int) -> None:
    """Check that each year's price bars are complete and in the right tier for their age, and print where they are."""
    counts = Counter(bar.day.year for bar in source)
    expected = {year: _tier_of_year(year, hot_from, warm_from) for year in counts}
    residences, _ = lifecycle.survey_dataset(demo.stores, lifecycle.require_dataset(demo.stores, INDEX))
    by_year = {residence.unit.begin.year: residence for residence in residences}
    for year, tier in expected.items():
        if year not in by_year or by_year[year].tier is not tier:
            raise DemoFailed(f"the bars of {year} are not in the {tier} tier")
        if tier is not Tier.HOT and by_year[year].row_count != counts[year]:  # a hot unit's count is an estimate
            raise DemoFailed(f"the {tier} tier has {by_year[year].row_count} of the {counts[year]} bars of {year}")
    parts = []
    for tier in (Tier.HOT, Tier.WARM, Tier.COLD):
        years = [year for year in counts if expected[year] is tier]
        span = "-".join(map(str, sorted({*years[:1], *years[-1:]})))
        parts.append(f"{tier}: {sum(counts[year] for year in years):,} bars ({span})" if years else f"{tier}: empty")
    say(" | ".join(parts))


def _query_all_tiers(demo: Demo, source: Sequence[DailyBar]) -> None:
    step("Read all three tiers with one SQL query")
    say(bars.select_statement(INDEX).partition(" WHERE")[0])
    rows = sorted(bars.query_all(demo.stores))
    bars.require_equal(rows, source, "the query result")
    tiers = (Tier.COLD, Tier.WARM, Tier.HOT)
    firsts = []
    for year in (0, WARM_FROM, HOT_FROM):
        firsts.append(next(bar for bar in rows if bar.day.year >= year))
    terminal.table(
        ["tier", *DailyBar._fields], ([tier, *_bar_cells(bar)] for tier, bar in zip(tiers, firsts, strict=True))
    )
    say(f"{len(rows):,} rows, each equal to the source file to the last digit (shown: the first of each tier).")


def _back_up(demo: Demo, archive: recovery.ArchivingPlatform) -> None:
    step("Back up PostgreSQL and Redis to S3, encrypted; verify each backup by a test restore")
    demo.run({"backup/postgresql-full": {}, "backup/redis-full": {}})
    for store in (StoreName.POSTGRESQL, StoreName.REDIS):
        proven = [entry.backup for entry in archive.catalogue.entries(store) if entry.state is BackupState.PROVEN]
        if not proven:
            raise DemoFailed(f"the backup catalogue has no verified backup of {store}")
        newest = proven[-1]
        say(f"{store}: {format_bytes(newest.size_bytes)}, stored as {format_bytes(newest.stored_bytes)}, PROVEN")


def _restore(demo: Demo, archive: recovery.ArchivingPlatform, new_bars: Sequence[DailyBar]) -> None:
    step("Point-in-time recovery (PITR): undo a DELETE")
    hot = demo.stores.hot
    bars.load(demo.stores, LIVE, new_bars, demo.place)
    target = data.database_time(demo.stores)
    say(f"Wrote {len(new_bars)} bars to {LIVE} after the backup. The time is {target.astimezone(UTC):%T.%f} UTC.")
    with hot.transaction("delete from", LIVE) as connection:
        deleted = execute(connection, f"DELETE FROM hot.{LIVE}")
    bars.require_equal(_read_live(hot), [], "the table after the DELETE")
    say(f"DELETE FROM hot.{LIVE}: {deleted} rows deleted, none left.")

    say("Restoring the backup on a temporary server, and replaying the archived WAL up to that time:")
    archive.await_archived()
    with recovery.open_restored_database(archive.catalogue, demo.settings, target) as database:
        rows = _read_live(database)
    bars.require_equal(rows, new_bars, "the restored table")
    terminal.table(DailyBar._fields, map(_bar_cells, rows))
    bars.load(demo.stores, LIVE, rows, demo.place)
    bars.require_equal(_read_live(hot), new_bars, "the repaired table")
    say(f"All {len(rows)} equal the source file. They are copied back to the primary.")


def _run_drill(demo: Demo, archive: recovery.ArchivingPlatform, new_bars: Sequence[DailyBar]) -> None:
    step("Disaster recovery drill: rebuild PostgreSQL and Redis from the backup bucket alone")
    archive.await_archived()
    demo.run({"dr-drill/tier-1": {"at": round_up_to_second(datetime.now(UTC)).isoformat(), "quick": True}})
    components = recovery.show_drill(archive.catalogue, demo.settings)
    answer = f"{len(new_bars)} bars of {bars.SP500}, last close {new_bars[-1].close}"
    if not any(answer in entry["text"] for entry in components):
        raise DemoFailed(
            f"the drill's restored server did not return {answer}: {[entry['text'] for entry in components]}"
        )
    say(f"The restored server returned {answer}.")


def _read_live(database: Postgres) -> list[DailyBar]:
    with database.transaction("read", LIVE, read_only=True) as connection:
        return sorted(DailyBar(*row) for row in fetch(connection, bars.select_statement(f"hot.{LIVE}")))


def _bar_cells(bar: DailyBar) -> list[object]:
    return [bar.symbol, bar.day, *(f"{price:.6f}" for price in (bar.open, bar.high, bar.low, bar.close)), bar.volume]
