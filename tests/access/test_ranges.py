"""Range reads while rows change their tier or version between two of the client's requests, and their steps."""

from __future__ import annotations

from contextlib import closing, contextmanager
from datetime import timedelta
from itertools import pairwise
from urllib.parse import urlsplit

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import SecretStr

from tests.support.servers.faulty_proxy import FaultyProxy
from tests.support.setups.access_client import EASY
from tests.support.setups.installation import NOW, Installation, days_ago
from tiering.access import open_sync_access
from tiering.access.directory import UnitLocation
from tiering.access.read.ranges import RangeQuery, split_range
from tiering.model import Tier
from tiering.settings import load_settings

MOVED = days_ago(30)


@pytest.fixture
def site(fresh_two_database_settings, redis_url, tmp_path):
    return Installation.on(fresh_two_database_settings.model_copy(update={"redis_url": redis_url}), tmp_path)


@contextmanager
def interrupted(site, setting, words, action):
    """Open a client whose first request with `words` to one server waits for `action`."""
    url = site.setting(setting)
    with closing(FaultyProxy(url)) as proxy, site.entered():
        proxy.before[words] = action
        through = url.replace(urlsplit(url).netloc.rpartition("@")[2], urlsplit(proxy.url).netloc)
        with open_sync_access(load_settings().model_copy(update={setting: SecretStr(through)}), budgets=EASY) as access:
            yield access
        assert not proxy.before


@pytest.mark.slow
def test_an_undo_between_the_hot_and_the_warm_read_hides_no_row(site):
    cases = (
        ("market_bars", site.add_bars, "warm_pg_url", b"is_stale"),
        ("news", site.add_articles, "warm_mongo_url", b"warm_news"),
    )
    for dataset, add, setting, words in cases:
        add(MOVED, 3)
        add(NOW, 1)
        site.move(dataset, "hot-to-warm")
        undo = ("undo", f"{dataset}/{MOVED:%Y-%m-%d}", "--reason", "a test")
        with interrupted(site, setting, words, lambda undo=undo: site.ok(*undo)) as access:
            assert len(access.read(dataset, days_ago(40), days_ago(-1))) == 4
        assert site.sql("SELECT count(*) FROM tiering.unit", database="warm") == [(0,)]


@pytest.mark.slow
def test_a_document_that_is_updated_during_a_read_is_returned(site):
    site.add_articles(MOVED, 2)
    site.add_articles(NOW, 1)
    site.move("news", "hot-to-warm")
    with interrupted(site, "warm_mongo_url", b"warm_news", lambda: site.add_articles(MOVED, 1)) as access:
        assert len(access.read("news", days_ago(40), days_ago(-1))) == 3


KINDS = [None, (Tier.WARM, "STANDARD"), (Tier.COLD, "STANDARD"), (Tier.COLD, "DEEP_ARCHIVE")]


@given(st.lists(st.sampled_from(KINDS), max_size=30), st.integers(-24, 720), st.integers(1, 720), st.booleans())
def test_steps_cover_a_range_and_keep_the_tiers_apart(kinds, first, hours, newest_first):
    begin = NOW + timedelta(hours=first)
    request = RangeQuery("x", begin, begin + timedelta(hours=hours), newest_first=newest_first, limit=1)
    units = [UnitLocation(days_ago(-n), days_ago(-n - 1), kind[0], 1, kind[1]) for n, kind in enumerate(kinds) if kind]

    def within(part):
        return [unit for unit in units if unit.begin < part.end and unit.end > part.begin]

    found = list(split_range(request, within(request)))[:: -1 if newest_first else 1]
    assert (found[0].request.begin, found[-1].request.end) == (request.begin, request.end)
    assert all(one.request.end == other.request.begin for one, other in pairwise(found))
    for step in found:
        assert set(step.units) == set(within(step.request))
        assert len({(unit.tier, unit.storage_class) for unit in step.units}) <= 1


def test_ten_thousand_units_take_a_few_steps():
    units = [UnitLocation(days_ago(n + 1), days_ago(n), Tier.COLD, 1, "STANDARD") for n in range(10_000, 0, -1)]
    request = RangeQuery("x", days_ago(20_000), NOW, newest_first=True, limit=1)
    assert [len(step.units) for step in split_range(request, units)] == [0, 1, 4, 16, 64, 256, 1024, 4096, 4539]
