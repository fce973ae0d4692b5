"""`doctor` warns before an exchange calendar ends, and beyond it the usual hours count."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from exchange_calendars.exchange_calendar_xshg import XSHGExchangeCalendar

from tests.support.setups.table_dataset import own_policies
from tiering.access.plan.calendars import EXCHANGES, sessions_for, trading_seconds
from tiering.monitor.plan.calendars import check_calendars

LAST_YEAR = XSHGExchangeCalendar.bound_max().year


def test_doctor_warns_before_the_calendar_ends_and_afterwards():
    def warnings(*day):
        remarks = check_calendars(own_policies(), datetime(*day, tzinfo=UTC))
        return " ".join(remark.text for remark in remarks if " CN " in remark.text)

    assert LAST_YEAR >= 2027
    assert not warnings(LAST_YEAR, 11, 30)
    assert f"ends on {LAST_YEAR}-12-31" in warnings(LAST_YEAR, 12, 15)
    assert "has ended" in warnings(LAST_YEAR + 1, 1, 5)


@pytest.mark.parametrize("market", EXCHANGES)
def test_the_usual_hours_are_the_calendars_in_weeks_without_a_holiday(market):
    begin = datetime(2024, 3, 4, 2, tzinfo=UTC)  # New York changes its clocks on the 10th
    known = sessions_for(market, begin)
    ended = replace(known, opens=(), closes=(), days=frozenset(), end=known.begin)
    for end in (begin + timedelta(hours=hours) for hours in range(14 * 24)):
        assert trading_seconds(ended, begin, end) == trading_seconds(known, begin, end)
