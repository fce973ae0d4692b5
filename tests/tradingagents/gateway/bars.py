"""The counts, filters, documents and marks that the gateway's tests share."""

from __future__ import annotations

import pytest

from tests.support.setups.gateway import BARS
from tests.tradingagents.gateway.shapes import document_of

ONE = 13
ALL = 39
SHARE = {"symbol": "600001"}
NEWEST = [("trade_date", -1), ("_id", 1)]
OLD = document_of(BARS, 1, 2)

OWN_STORES = pytest.mark.parametrize("empty", ["own stores"], indirect=True)
"""For a test that changes more in PostgreSQL and the lake than hot originals and the record of the stubs."""
ALL_DATASETS = pytest.mark.parametrize("empty", ["all datasets"], indirect=True)
"""Like `OWN_STORES`, with the datasets that an adoption fills."""
