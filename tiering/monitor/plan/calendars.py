"""Warn in `tiering doctor` if the trading calendar of a stock exchange has ended or will end soon.

A calendar ends with the last year for which the exchange has announced its holidays.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta

from tiering.access.plan import EXCHANGES, sessions_for
from tiering.model import Policies
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.policy import trading_names

NOTICE = timedelta(days=21)
"""How long before a calendar ends the warning begins.

Shanghai announces the next year's holidays only in December, so an earlier warning would have no remedy.
"""


def check_calendars(policies: Policies, now: datetime) -> Iterator[DoctorRemark]:
    """Warn about each exchange calendar that has ended or ends soon, if the policy has price bar datasets."""
    if not (policies.dataset(trading_names.BARS) or policies.dataset(trading_names.PLATFORM_BARS)):
        return
    for market in EXCHANGES:
        sessions = sessions_for(market, now)
        if sessions and sessions.end <= now + NOTICE:
            state = "has ended" if sessions.end <= now else f"ends on {sessions.end - timedelta(days=1):%F}"
            text = f"the exchange calendar of {market} {state}; beyond it, holidays count as trading days"
            remedy = "Upgrade Tiering or the package exchange-calendars, and restart."
            yield DoctorRemark("policy", "calendar", DoctorVerdict.LIMIT, text, remedy)
