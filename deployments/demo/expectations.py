"""Work out which sample data the full demo generates, and which results the demo must then produce.

Both follow from the random seed, the date and the tiering policies. The expected tier for data of each age is computed
from the policy alone, without the move planner, because the demo checks that planner. This module uses no clock and no
database, so tests/deployments/test_demo.py can run it for every day of several years.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from datetime import datetime

from deployments.demo.report import DemoFailed
from tiering.model import Dataset, Policies, StorageClass, Tier, Unit
from tiering.policy.spans import subtract_span
from tiering.tradingagents import seed

SEED = 2026
SYMBOLS = 20
DAYS = 4
MARKET = "market-data"
OTHERS = ("news-data", "social-data", "analysis-results", "user-data", "audit-logs")
# The runs of a wave are concurrent, like scheduled runs; each wave waits for the previous one.
WAVES = (
    [("hot-to-warm", name) for name in (MARKET, *OTHERS)],
    [("compress", MARKET), *(("warm-to-cold", name) for name in OTHERS)],
    [("warm-to-cold", MARKET)],
    [("expire", name) for name in (MARKET, *OTHERS)],
    [("archive", "all")],
)
RELEASED = (
    [("hot-to-warm", MARKET), ("hot-to-warm", "news-data")],
    [("compress", MARKET), ("expire", MARKET)],
    [("archive", "all")],
)
"""The deployments that the demo runs after it has added rows, released the failed time ranges and lifted the legal
hold.
"""

BARS = "market_bars"
NEWS = "news"
POSTS = "social_posts"
AUDIT = "audit_log"
CHARTS = "chart_images"


class Impossible(DemoFailed):
    """Raised if the generated sample data has no time range or user that suits a step of the demo."""


@dataclass(frozen=True, slots=True)
class DemoExpectations:
    """The time ranges and the user that the full demo works with, and the results that it expects.

    Attributes:
        bad_bars, bad_news: Time ranges that get an invalid row. Both are due for the warm tier, and no further.
        held: The time range that gets a legal hold. It is one of several that are past their retention.
        late: Time ranges that get new rows after they were moved: compressed warm bars, cold bars and cold news.
        person: The user to erase, who has posts, and rows in the audit log that are under S3 Object Lock.
        places: The datasets that contain this user.
        charts: The final number of charts in each S3 storage class.
    """

    bad_bars: Unit
    bad_news: Unit
    held: Unit
    late: tuple[Unit, Unit, Unit]
    person: str
    places: frozenset[str]
    charts: Counter[StorageClass]


def sample_data_of(data_class: str) -> seed.TradingSampleData:
    """Return the parameters for generating a data class's sample data.

    Only market data needs more than one time range of each age.
    """
    return seed.TradingSampleData(seed.SeedScale(SYMBOLS, DAYS if data_class == "market_data" else 1, seed=SEED))


def compute_expectations(policies: Policies, now: datetime) -> DemoExpectations:
    """Compute which sample data and results to expect from a full demo that runs at the time `now`.

    Raises:
        Impossible: Under these policies, a step of the demo would have no suitable time range or user to work on.
    """
    bars, news = (_tiers_by_unit(policies, name, now) for name in (BARS, NEWS))
    expired = _units_in_tier(bars, Tier.EXPIRED, 2)
    warm = _units_in_tier(bars, Tier.WARM, 2)
    cold = _units_in_tier(bars, Tier.COLD, 1)
    person, places = _choose_person(policies, now)
    return DemoExpectations(
        bad_bars=warm[-1],
        bad_news=_units_in_tier(news, Tier.WARM, 1)[-1],
        held=expired[0],
        late=(warm[0], cold[-1], _units_in_tier(news, Tier.COLD, 1)[-1]),
        person=person,
        places=places,
        charts=_chart_counts(_require_dataset(policies, CHARTS), now),
    )


def tier_by_age(dataset: Dataset, unit: Unit, now: datetime) -> Tier:
    """Return the storage tier in which a time range should be, according to its age."""
    policy = dataset.policy
    ages = ((Tier.EXPIRED, policy.retention), (Tier.COLD, policy.warm_to_cold), (Tier.WARM, policy.hot_to_warm))
    return next((tier for tier, age in ages if age and unit.end <= subtract_span(now, age)), Tier.HOT)


def _require_dataset(policies: Policies, name: str) -> Dataset:
    dataset = policies.dataset(name)
    if dataset is None:
        raise Impossible(f"the policies have no {name}")
    return dataset


def _tiers_by_unit(policies: Policies, name: str, now: datetime) -> dict[Unit, Tier]:
    dataset = _require_dataset(policies, name)
    return {unit: tier_by_age(dataset, unit, now) for unit in sample_data_of(dataset.policy.name).units(dataset, now)}


def _units_in_tier(tiers: dict[Unit, Tier], tier: Tier, count: int) -> list[Unit]:
    units = sorted(unit for unit, unit_tier in tiers.items() if unit_tier is tier)
    if len(units) < count:
        raise Impossible(f"{len(units)} units of {next(iter(tiers)).dataset} become {tier}, and {count} are needed")
    return units


# -- the person -------------------------------------------------------------------------------------------------


def _choose_person(policies: Policies, now: datetime) -> tuple[str, frozenset[str]]:
    """Of the users with an unexpired post and a locked audit log row, choose the one who is in the most datasets."""
    members: dict[str, set[str]] = {}
    locked_users: set[str] = set()
    for dataset in policies.datasets:
        sample_data = sample_data_of(dataset.policy.name)
        if not dataset.subject or (dataset.is_tiered and not sample_data.has_history(dataset)):
            continue
        if not dataset.is_tiered:
            members[dataset.name] = sample_data.user_names()
            continue
        tiers = _tiers_by_unit(policies, dataset.name, now)
        by_unit = {
            unit: sample_data.users_in_unit(dataset, unit, now)
            for unit, tier in tiers.items()
            if tier is not Tier.EXPIRED
        }
        members[dataset.name] = set().union(*by_unit.values())
        if dataset.lock:
            locked_users.update(*(people for unit, people in by_unit.items() if tiers[unit] is Tier.COLD))
    candidates = members.get(POSTS, set()) & locked_users
    if not candidates:
        raise Impossible("no user is in posts and in the audit log")
    places = {}
    for person in candidates:
        places[person] = frozenset(name for name, people in members.items() if person in people)
    return max(places.items(), key=lambda item: (len(item[1]), item[0]))


# -- files ------------------------------------------------------------------------------------------------------


def _chart_counts(dataset: Dataset, now: datetime) -> Counter[StorageClass]:
    counts: Counter[StorageClass] = Counter()
    sample_data = sample_data_of(dataset.policy.name)
    for unit in sample_data.units(dataset, now):
        if tier_by_age(dataset, unit, now) is not Tier.EXPIRED:
            classes = [name for name, age in dataset.storage if unit.end <= subtract_span(now, age)]
            counts[classes[-1] if classes else StorageClass.STANDARD] += sample_data.files_per_unit(dataset)
    return counts
