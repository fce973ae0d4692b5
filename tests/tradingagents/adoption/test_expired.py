"""Retention and following do not undo each other."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from tests.support.setups.adoption import Adoption, quiet
from tiering.lifecycle import api as lifecycle
from tiering.model import Transition
from tiering.query.api import query
from tiering.tradingagents.adoption import api
from tiering.tradingagents.adoption.stores.mongo import MAIN_DATABASE

pytestmark = pytest.mark.slow

NOW = datetime(2025, 7, 1, tzinfo=UTC)


def test_expired_rows_are_neither_expected_nor_copied_again(adoption: Adoption) -> None:
    stores = adoption.stores
    platform = adoption.platform
    home = adoption.client[MAIN_DATABASE]
    post = home.social_media_messages.find_one({}, {"_id": 0})
    old_posts = [post | {"message_id": f"old {n}", "publish_time": NOW.replace(year=2020)} for n in range(3)]
    home.social_media_messages.insert_many(old_posts)
    home.stock_financial_data.insert_one({"code": "600519", "report_period": "20050630", "data_source": "akshare"})
    api.copy(stores, platform, quiet)
    for name in ("social_posts", "financial_statements"):
        for step in (Transition.HOT_TO_WARM, Transition.EXPIRE):
            plan = lifecycle.plan_dataset(stores, lifecycle.require_dataset(stores, name), NOW, [step])
            for move in lifecycle.begin_moves(stores, plan):
                lifecycle.run_move(stores, move, NOW, "test")
        assert query(stores, f"SELECT count(*) FROM {name}")[0][0].as_py() == adoption.expected.counts[name]

    compared, counts = api.verify(stores, platform, quiet)
    assert {result.dataset: result.missing for result in compared if result.missing} == {}
    expired = {count.dataset: count.expired for count in counts if count.expired}
    assert expired == {"social_posts": 3, "financial_statements": 1}
    assert sum(result.written for result in api.copy(stores, platform, quiet)[0]) == 0

    datasets = [replace(d, policy=replace(d.policy, retention=None)) for d in stores.policies.datasets]
    without_retention = replace(stores, policies=replace(stores.policies, datasets=tuple(datasets)))
    copied, _ = api.copy(without_retention, platform, quiet)
    assert {result.dataset: result.written for result in copied if result.written} == expired
