"""A system with only the dataset `originals`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from tests.support.setups.table_dataset import POLICIES
from tiering.policy.parser import parse_policies
from tiering.settings import Settings
from tiering.stores.opening import open_stores
from tiering.tradingagents.originals.store import Originals


@pytest.fixture
def store(fresh_settings: Settings) -> Iterator[Originals]:
    policies = parse_policies(POLICIES.read_text(), str(POLICIES))
    policies = replace(policies, datasets=tuple(one for one in policies.datasets if one.name == "originals"))
    with open_stores(fresh_settings, policies) as stores:
        opened = Originals(stores)
        opened.install()
        yield opened
