"""Rows that span several parts are loaded once, in their last version, and every part is compared."""

from __future__ import annotations

import random
from datetime import date, timedelta

import pytest

from tests.support.setups.table_dataset import open_world
from tiering.lifecycle.planning.survey import require_dataset
from tiering.tradingagents.adoption.plan import records
from tiering.tradingagents.adoption.tables import PART_CHARACTERS, load_differences, open_comparison

pytestmark = pytest.mark.slow

SEED = 7
DAYS = 8
COMPANIES = 4
NOTES = "x" * (PART_CHARACTERS // 11)
"""Sized so that three days fill a part."""


@pytest.fixture
def stores(fresh_settings):
    with open_world(fresh_settings, "financial_statements") as world:
        yield world.stores


def statement(day, company, revenue):
    announced = date(2024, 4, 1) + timedelta(days=day)
    document = {
        "code": f"{company:06}", "report_period": "20231231", "report_type": "quarterly", "data_source": "tushare",
        "ann_date": f"{announced:%Y%m%d}", "revenue": revenue, "notes": NOTES,
    }  # fmt: skip
    return records.convert_statement(document).values


def test_long_rows_in_any_order_are_loaded_once_and_compared_in_every_part(stores):
    dice = random.Random(SEED)
    dataset = require_dataset(stores, "financial_statements")
    keys = [(day, company) for day in range(DAYS) for company in range(COMPANIES)]
    rows = [("later", statement(*key, 2)) for key in keys] + [("earlier", statement(*key, 1)) for key in keys[::3]]
    dice.shuffle(rows)
    with open_comparison(stores, dataset, rows) as comparison:
        assert load_differences(comparison, stores, dataset, is_replacing=True) == comparison.rows == len(keys)

    changed = [("later", statement(day, company, 2 if company else 3)) for day, company in keys]
    changed.append(("later", statement(DAYS - 1, COMPANIES, 2)))
    with open_comparison(stores, dataset, changed) as comparison:
        differences = [comparison.differences() for _ in comparison.parts()]
    assert differences == [(0, 3), (0, 3), (1, 2)]
