"""The counts, filters and documents that the gateway's tests share."""

from __future__ import annotations

from tests.gateway.shapes import document_of
from tests.support.setups.gateway import BARS

ONE, ALL = 13, 39
SHARE, NEWEST = {"symbol": "600001"}, [("trade_date", -1), ("_id", 1)]
OLD = document_of(BARS, 1, 2)
