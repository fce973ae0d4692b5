"""What the full demo seeds, and what must therefore become of it: all from seed, date and policies.

Ages are evaluated here by the policy alone, not by the planner that the demo checks.
Does not: read a clock, or reach a store; tests/deployments/test_demo.py goes through every day of years with it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from typing import Any

from deployments.demo.report import Broken
from tiering.erasure.documents import subject_path
from tiering.ingest.seed import documents, users
from tiering.ingest.seed.api import Scale, units_of
from tiering.ingest.seed.samples import SHAPES, user_name
from tiering.model import Dataset, Form, Policies, StorageClass, Tier, Unit
from tiering.policy.spans import subtract

SEED = 2026
SYMBOLS, DAYS = 20, 4
# Runs of a wave go side by side, as schedules do; a wave waits for the one before it.
MARKET = "market-data"
OTHERS = ("news-data", "social-data", "analysis-results", "user-data", "audit-logs")
WAVES = (
    [("hot-to-warm", name) for name in (MARKET, *OTHERS)],
    [("compress", MARKET), *(("warm-to-cold", name) for name in OTHERS)],
    [("warm-to-cold", MARKET), ("archive", "all")],
    [("expire", name) for name in (MARKET, *OTHERS)],
)
RELEASED = (
    [("hot-to-warm", MARKET), ("hot-to-warm", "news-data")],
    [("compress", MARKET), ("expire", MARKET)],
)
"""What runs once the late rows are there, the spoiled units released and the hold lifted."""

BARS, NEWS, POSTS, AUDIT, CHARTS = "market_bars", "news", "social_posts", "audit_log", "chart_images"


class Impossible(Broken):
    """The seeded history has nothing that the demo's story could use: a fault of its seeds."""


@dataclass(frozen=True, slots=True)
class Expected:
    """The story's units and person, and what the demo demands of them.

    Attributes:
        bad_bars, bad_news: to be spoiled: on their way to the warm tier, and to stay there.
        held: past its retention, and not the only one.
        late: units that late rows come for: compressed and warm, cold; and a cold one of news.
        person: who is to be erased: is in posts, and under the audit log's object lock.
        places: the datasets that the person is in.
        charts: how many charts are in which storage class in the end.
    """

    bad_bars: Unit
    bad_news: Unit
    held: Unit
    late: tuple[Unit, Unit, Unit]
    person: str
    places: frozenset[str]
    charts: Counter[StorageClass]


def scale_of(data_class: str) -> Scale:
    """Say how much history a class gets; of classes but market data one unit per range will do."""
    return Scale(SYMBOLS, DAYS if data_class == "market_data" else 1, None, SEED)


def expect(policies: Policies, now: datetime) -> Expected:
    """Foresee the demo of an instant.

    Raises:
        Impossible: the policies leave no unit, or nobody, for a part of the story.
    """
    bars, news = (_homes(policies, name, now) for name in (BARS, NEWS))
    expired = _some(bars, Tier.EXPIRED, 2)
    warm, cold = _some(bars, Tier.WARM, 2), _some(bars, Tier.COLD, 1)
    person, places = _choose_person(policies, now)
    return Expected(
        bad_bars=warm[-1],
        bad_news=_some(news, Tier.WARM, 1)[-1],
        held=expired[0],
        late=(warm[0], cold[-1], _some(news, Tier.COLD, 1)[-1]),
        person=person,
        places=places,
        charts=_charts(_dataset(policies, CHARTS), now),
    )


def home_of(dataset: Dataset, unit: Unit, now: datetime) -> Tier:
    """Say where a unit belongs by its age."""
    policy = dataset.policy
    ages = ((Tier.EXPIRED, policy.retention), (Tier.COLD, policy.warm_to_cold), (Tier.WARM, policy.hot_to_warm))
    return next((tier for tier, age in ages if age and unit.end <= subtract(now, age)), Tier.HOT)


def _dataset(policies: Policies, name: str) -> Dataset:
    found = policies.dataset(name)
    if found is None:
        raise Impossible(f"the policies have no {name}")
    return found


def _homes(policies: Policies, name: str, now: datetime) -> dict[Unit, Tier]:
    dataset = _dataset(policies, name)
    return {unit: home_of(dataset, unit, now) for unit in units_of(dataset, now, scale_of(dataset.policy.name))}


def _some(homes: dict[Unit, Tier], tier: Tier, count: int) -> list[Unit]:
    found = sorted(unit for unit, home in homes.items() if home is tier)
    if len(found) < count:
        raise Impossible(f"{len(found)} units of {next(iter(homes)).dataset} become {tier}, and {count} are needed")
    return found


# -- the person -------------------------------------------------------------------------------------------------


def _choose_person(policies: Policies, now: datetime) -> tuple[str, frozenset[str]]:
    """Choose who is in the most datasets, of those with a post that is kept and a row of the audit log under lock."""
    found: dict[str, set[str]] = {}
    locked: set[str] = set()
    for dataset in policies.datasets:
        if not dataset.subject:
            continue
        if dataset.state != "moves":
            found[dataset.name] = {user_name(number) for number in range(scale_of("").users)}
            continue
        homes = _homes(policies, dataset.name, now)
        living = {
            unit: _people(dataset, unit, min(now, unit.end)) for unit, home in homes.items() if home is not Tier.EXPIRED
        }
        found[dataset.name] = set().union(*living.values())
        if dataset.lock:
            locked.update(*(people for unit, people in living.items() if homes[unit] is Tier.COLD))
    candidates = found.get(POSTS, set()) & locked
    if not candidates:
        raise Impossible("no user is in posts and in the audit log")
    places = {person: frozenset(name for name, people in found.items() if person in people) for person in candidates}
    return max(places.items(), key=lambda item: (len(item[1]), item[0]))


@lru_cache(maxsize=4096)
def _people(dataset: Dataset, unit: Unit, now: datetime) -> frozenset[str]:
    """List who is in a seeded unit; of one that is over, `now` is its end: then it is made only once."""
    scale = scale_of(dataset.policy.name)
    if dataset.form is Form.TABLE:
        make = users.audit_log if dataset.name == AUDIT else users.activity
        names = (name for table in make(unit, now, scale.users, SEED) for name in table["user_id"].to_pylist())
    else:
        names = (_follow(made, subject_path(dataset)) for made in _documents(dataset, unit, now, scale))
    return frozenset(filter(None, names))


def _documents(dataset: Dataset, unit: Unit, now: datetime, scale: Scale) -> Iterator[dict[str, Any]]:
    for number in range(max(1, round(SHAPES[dataset.name][1] * scale.symbols))):
        yield documents.make_document(dataset, unit, number, now, (scale.symbols, scale.users), SEED)


def _follow(document: Any, path: str) -> Any:
    for name in path.split("."):
        document = document[name]
    return document


# -- files ------------------------------------------------------------------------------------------------------


def _charts(dataset: Dataset, now: datetime) -> Counter[StorageClass]:
    found: Counter[StorageClass] = Counter()
    for unit in units_of(dataset, now, scale_of(dataset.policy.name)):
        if home_of(dataset, unit, now) is not Tier.EXPIRED:
            past = [name for name, age in dataset.storage if unit.end <= subtract(now, age)]
            found[past[-1] if past else StorageClass.STANDARD] += documents.FILES[dataset.name][1]
    return found
