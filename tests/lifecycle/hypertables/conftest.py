"""These tests need native TimescaleDB: its WebAssembly build cannot run a move."""

import pytest

from tests.lifecycle.hypertables.bars import Bars
from tests.support.setups.few_datasets import without_mongo


@pytest.fixture
def site(native_timescale, fresh_settings, tmp_path):
    return Bars.configured(without_mongo(fresh_settings), tmp_path)


@pytest.fixture
def bars(site):
    site.create().ok("install")
    return site
