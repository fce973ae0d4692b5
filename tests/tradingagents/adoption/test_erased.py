"""A migration does not copy an erased person back from the platform's database."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tests.support.setups.adoption import Adoption, quiet
from tests.support.setups.platform_database import LATE
from tiering.erasure.api import erase_person, plan_erasure
from tiering.erasure.plan import DataSubject
from tiering.tradingagents.adoption import api as ops

pytestmark = pytest.mark.slow

ERASED_AT = LATE + timedelta(days=10)


def test_copy_follow_and_verify_skip_erased_people(adoption: Adoption) -> None:
    stores = adoption.stores
    platform = adoption.platform
    trader = DataSubject(adoption.database.trader)
    author = DataSubject("u1")
    ops.follow_once(stores, platform, quiet)

    def datasets_with(person: DataSubject) -> set[str]:
        return {item.dataset for item in plan_erasure(stores, person).found}

    assert datasets_with(trader) >= {"user_configurations", "positions", "user_activity"}
    assert datasets_with(author) >= {"social_posts", "analysis_sessions"}
    for person in (trader, author):
        erase_person(stores, person, "request 17", "test", ERASED_AT)

    assert ops.follow_once(stores, platform, quiet).written == 0
    assert sum(one.written for one in ops.copy(stores, platform, quiet)[0]) == 0
    compared, counts = ops.verify(stores, platform, quiet)

    assert datasets_with(trader) == datasets_with(author) == set()
    assert not [one for one in compared if one.missing or one.different]
    assert {count.collection for count in counts if count.erased} >= {"users", "social_media_messages"}

    adoption.database.trade("000001", ERASED_AT + timedelta(days=10))
    ops.follow_once(stores, platform, quiet)
    assert datasets_with(trader) == {"user_activity", "originals"}
