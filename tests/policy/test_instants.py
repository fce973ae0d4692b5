"""A timestamp without a time zone is rejected, and the hint offers both local time and UTC."""

from __future__ import annotations

import time
from datetime import UTC, datetime

import pytest

from tiering.errors import BadArgument
from tiering.policy.instants import parse_instant


def test_hint_shows_the_local_utc_offset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "Asia/Shanghai")
    time.tzset()
    try:
        with pytest.raises(BadArgument) as refused:
            parse_instant("2026-12-18 23:55:26")
    finally:
        monkeypatch.undo()
        time.tzset()
    assert refused.value.hint == (
        "Write 2026-12-18T23:55:26+08:00 for this machine's time, or 2026-12-18T23:55:26Z for UTC."
    )
    assert parse_instant("2026-12-18T23:55:26+08:00") == datetime(2026, 12, 18, 15, 55, 26, tzinfo=UTC)
