"""A freshly filled source database for each test."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.setups.adoption import Adoption, open_adoption
from tiering.embedded import Stack
from tiering.settings import Settings


@pytest.fixture
def adoption(stack: Stack, fresh_settings: Settings) -> Iterator[Adoption]:
    with open_adoption(fresh_settings) as opened:
        yield opened
