"""What the pages compute: strips, costs, recovery timelines, issues and the points of charts."""

import random
from dataclasses import replace
from datetime import UTC, datetime, time, timedelta

import pytest

from tiering.lifecycle.plan.estimates import GIB
from tiering.lifecycle.plan.moves import plan_moves
from tiering.model import Dataset, Policy, Prices, Residence, Span, StorageClass, Tier, Transition, Unit
from tiering.model.backup import (
    Backup,
    BackupKind,
    BackupSchedule,
    BackupState,
    CatalogueEntry,
    StoreName,
    StoreStrategy,
)
from tiering.model.holds import Hold
from tiering.model.recovery import Objective, Probe, Window
from tiering.model.space import SpaceUsage
from tiering.model.watched import Series
from tiering.monitor.plan.attention import CRITICAL, WARNING, AttentionItem, merge_issues, recovery_issues
from tiering.monitor.plan.cost import forecast_costs
from tiering.monitor.plan.coverage import RecoveryCoverage, StoreCoverage, TierDrill
from tiering.monitor.plan.data_map import DatasetMap, to_units
from tiering.monitor.plan.history import PollHistory, quantile_of
from tiering.monitor.plan.metrics import METRICS, format_metric

NOW = datetime(2024, 1, 31, tzinfo=UTC)
DAY = timedelta(days=1)
PG = StoreName.POSTGRESQL
POLICY = Policy("class", Span(days=7), Span(months=2), None, Span(months=5))
DATASET = Dataset("d", POLICY, "postgresql", "postgresql", "ts", ("ts",), Span(days=1))
PRICES = Prices((("hot", 10.0), ("warm", 4.0), ("STANDARD", 1.0), ("DEEP_ARCHIVE", 0.1)))
SIZES = {Tier.HOT: GIB, Tier.WARM: GIB, Tier.COLD: GIB // 8, Tier.EXPIRED: 0}


def home(age, tier=None):
    tier = tier or (Tier.HOT if age <= 7 else Tier.WARM if age <= 60 else Tier.COLD)
    return Residence(Unit("d", NOW - age * DAY, NOW - (age - 1) * DAY), tier, "", False, 1024, SIZES[tier])


def hold_on(age):
    return Hold("market_bars", NOW - age * DAY, "audit", "counsel", NOW - (age - 1) * DAY)


def mapped(homes, dataset=DATASET, **more):
    return DatasetMap(dataset, to_units(dataset, sorted(homes, key=lambda one: one.unit)), **more)


def test_strip_shows_a_short_tier_and_marks_in_their_places():
    homes = [home(age) for age in range(1, 3651) if not 1000 < age <= 1400]
    one = mapped(homes, holds=[hold_on(3300)], quarantined=(NOW - 2700 * DAY,))
    assert one.text_strip(20) == "░░░H░Q░░░░░__░░░░░▒█"


def test_weekends_do_not_hide_a_longer_gap():
    one = mapped(home(age) for age in range(1, 700) if age % 7 < 5 and age != 350)
    assert len(one.gaps) == 99
    assert [piece.end - piece.begin for piece in one.strip(0.01) if piece.kind == "gap"] == [3 * DAY]


@pytest.mark.parametrize("seed", range(20))
def test_tiers_fill_the_strip(seed):
    draw = random.Random(seed)
    one = mapped(home(age, draw.choice(list(Tier))) for age in draw.sample(range(500), 1 + seed**2))
    assert len(one.text_strip(24)) == 24
    assert sum(piece.width for piece in one.strip(0.015) if piece.kind in list(Tier)) == pytest.approx(1)


@pytest.mark.parametrize("stalled_days", [0, 30])
def test_forecast_equals_running_the_planner_for_a_year(stalled_days):
    after = {Transition.HOT_TO_WARM: Tier.WARM, Transition.WARM_TO_COLD: Tier.COLD, Transition.EXPIRE: Tier.EXPIRED}
    homes = {age: home(age) for age in range(1 + stalled_days, 200)}
    homes |= {190: replace(home(190), hold="audit"), 50: replace(home(50), quarantine="bad")}
    months = forecast_costs([mapped(homes.values(), holds=[hold_on(190)], quarantined=(NOW - 50 * DAY,))], PRICES, NOW)
    assert len(months) == 13
    for month in months:
        if not stalled_days:
            homes = {-day: home(-day) for day in range((month.at - NOW).days)} | homes
        newest = max(one.unit.end for one in homes.values())
        while month.at > NOW and (
            moves := plan_moves(DATASET, list(homes.values()), newest, month.at, expires_until=month.at).moves
        ):
            homes |= {(age := (NOW - move.unit.begin).days): home(age, after[move.transition]) for move in moves}
        tiers = [one.tier for one in homes.values() if one.tier is not Tier.EXPIRED]
        costs = {"hot": 10 * tiers.count("hot"), "warm": 4 * tiers.count("warm"), "cold": tiers.count("cold") / 8}
        assert (month.tiers, month.all_hot) == (pytest.approx(costs), pytest.approx(10 * len(tiers)))


def test_a_moved_partition_saves_nothing_while_it_is_in_the_trash():
    maps = [mapped([home(1, Tier.HOT), home(100, Tier.COLD)])]
    swept = forecast_costs(maps, PRICES, NOW)
    kept = forecast_costs(maps, PRICES, NOW, [SpaceUsage(trash_bytes=home(100, Tier.HOT).size_bytes)])
    assert kept[0].tiers == {"hot": 20, "warm": 0, "cold": 1 / 8}
    assert kept[0].saving < 0 < swept[0].saving
    assert kept[1:] == swept[1:]


def test_untiered_range_stays_hot_in_the_forecast():
    one = mapped([home(age, Tier.HOT) for age in (100, 300, 301)], kept=[(NOW - 300 * DAY, NOW - 299 * DAY)])
    assert forecast_costs([one], PRICES, NOW)[-1].tiers["hot"] == 10, "one of the three units"


def test_files_are_priced_by_storage_class():
    homes = [home(1), replace(home(2), tier=Tier.COLD, storage_class=StorageClass.DEEP_ARCHIVE)]
    month = forecast_costs([mapped(homes, replace(DATASET, hot="s3"))], PRICES, NOW)[0]
    assert (month.tiers, month.all_hot) == ({"hot": 1, "warm": 0, "cold": 0.1}, 2)


def backup(age, state=BackupState.PROVEN):
    at = NOW - age * DAY
    return CatalogueEntry(Backup("b", PG, "main", BackupKind.FULL, None, "", at, at, "", "", ()), state)


WINDOW = Window(PG, "main", NOW - 30 * DAY, NOW)
DAILY = StoreStrategy(PG, (BackupSchedule(BackupKind.FULL, (time(2),)),), {}, 7 * DAY)
STORE = StoreCoverage(DAILY, "main", [backup(30), backup(1)], WINDOW)
OBJECTIVE = Objective(1, ("c",), DAY, timedelta(minutes=1), (Probe("p", "c", frozenset({PG})),))


def test_timeline_claims_no_pitr_beyond_the_retention_or_across_missing_wal():
    pieces = replace(STORE, window=replace(WINDOW, gap="WAL is missing")).strip(NOW - 8 * DAY, NOW)
    assert [(one.kind, 8 * one.left, 8 * one.width) for one in pieces] == [
        ("window", 1, 7),
        ("hole", 1, 6),
        ("backup", 7, 0),
    ]


@pytest.mark.parametrize(
    ("changes", "title"),
    [
        ({}, ""),
        ({"entries": [], "window": None}, "No backup yet"),
        ({"entries": [backup(1), backup(0, BackupState.FAILED)]}, "The newest backup failed"),
        ({"entries": [backup(3)]}, "A backup is overdue"),
        ({"entries": [backup(1, BackupState.VERIFIED)]}, "No test restore yet"),
        ({"window": replace(WINDOW, gap="missing")}, "The archive has a gap"),
        ({"window": replace(WINDOW, ends=NOW - DAY)}, "The latest recovery point is older than the RPO"),
        ({"window": None, "problem": "corrupt"}, "The PITR window of postgresql is unknown"),
    ],
)
def test_each_risk_to_a_recovery_is_one_issue(changes, title):
    coverage = RecoveryCoverage(NOW, [replace(STORE, **changes)], [TierDrill(OBJECTIVE, {"passed": True})])
    assert "; ".join(issue.title for issue in recovery_issues(coverage)) == title


@pytest.mark.parametrize(
    ("restored", "defects", "is_tested"),
    [("postgresql/main", [], True), ("postgresql/main", ["postgresql/main"], False), ("mongodb/main", [], False)],
)
def test_restore_in_a_drill_counts_as_a_test_restore(restored, defects, is_tested):
    report = {"passed": False, "failed_by": ["rto"], "phases": [{"name": "restore", "subject": restored}]}
    report["defects"] = [{"subject": subject} for subject in defects]
    coverage = RecoveryCoverage(
        NOW, [replace(STORE, entries=[backup(1, BackupState.UPLOADED)])], [TierDrill(OBJECTIVE, report)]
    )
    assert ("No test restore yet" not in [issue.title for issue in recovery_issues(coverage)]) == is_tested


def test_missing_first_backup_is_critical_only_once_its_alert_fires():
    findings = list(recovery_issues(RecoveryCoverage(NOW, [replace(STORE, entries=[], window=None)])))
    alert = AttentionItem(CRITICAL, "A backup is overdue", "", "", alert="BackupOverdue")
    for alerts, severity in (([], WARNING), ([alert], CRITICAL)):
        assert [(issue.title, issue.severity) for issue in merge_issues(findings, alerts)] == [
            ("No backup yet", severity)
        ]


def test_line_is_interrupted_where_nothing_was_reported():
    history = PollHistory()
    for at in (0, 15, 30, 600, 615):
        history.add(at, {Series("a"): 1.0})
    assert history.downsample(Series("a"), 10, 15) == [(15, 1), (30, 1), (600, None), (600, 1), (615, 1)]
    assert history.downsample(Series("a"), 10, 700) == []


def test_history_drops_the_oldest_polls_and_keeps_gaps():
    history = PollHistory(polls_max=100)
    one = Series("a")
    two = Series("b")
    for number in range(250):
        history.add(float(number), {one: float(number)} if number % 2 else {two: 1.0})
    assert len(history) <= 100
    assert history.values_since(one, 240.0) == [(number, number) for number in (241, 243, 245, 247, 249)]
    assert max(value for _, value in history.downsample(one, 10)) == 249
    assert quantile_of([(0, 1.0), (1, 3.0), (2, 2.0)], 0.95) == 3.0
    assert quantile_of([], 0.95) is None


def test_values_are_formatted_with_units():
    by_name = {number.name: number for number in METRICS}
    assert format_metric(by_name["cache_hit_ratio"], 0.8) == "80.0 %"
    assert format_metric(by_name["replication_lag"], 0.0021) == "2.1 ms"
    assert format_metric(by_name["data_freshness"], 200_000) == "2.31 days"
    assert format_metric(by_name["available_storage_space"], 3.2e9) == "3.2 GB"
