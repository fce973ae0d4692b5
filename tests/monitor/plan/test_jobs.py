"""The times that a job has missed are those at which Prefect's own cron library would have started it."""

import asyncio
import random
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from prefect.server.schemas.schedules import CronSchedule

from tiering.monitor.plan.jobs import GRACE, find_deadline, find_deployed_deadline
from tiering.policy.schedules import Schedule

SEED = 122
NOW = datetime(2027, 1, 5, 12, 30, 30, tzinfo=UTC)


@pytest.mark.parametrize("cron", ["0,30 8-10 * * 1-5", "7 17 * * *", "0 22 * * 6", "0 8 1 * *"])
@pytest.mark.parametrize("zone", ["UTC", "Pacific/Kiritimati", "Pacific/Honolulu"])
def test_the_deadline_is_the_second_last_start(cron, zone):
    print(f"seed {SEED}")
    dice = random.Random(SEED)
    first_at = NOW.astimezone(ZoneInfo(zone)) - timedelta(days=70)
    starts = asyncio.run(CronSchedule(cron=cron, timezone=zone).get_dates(999, first_at, NOW + timedelta(days=9)))
    for _ in range(20):
        now = NOW + timedelta(minutes=dice.randrange(8 * 1440))
        assert find_deadline([Schedule(cron, zone)], now) == [at for at in starts if at <= now - GRACE][-2]


@pytest.mark.parametrize(
    ("schedule", "deadline"),
    [
        ({"cron": "0 3 * * *", "timezone": None}, datetime(2027, 1, 4, 3, tzinfo=UTC)),
        ({"interval": 86_400.0, "timezone": "UTC"}, NOW - GRACE - timedelta(days=2)),
        ({"rrule": "FREQ=WEEKLY"}, NOW - GRACE - timedelta(days=62)),
        ({"cron": "0 3 L * *", "timezone": "UTC"}, NOW - GRACE - timedelta(days=62)),
    ],
)
def test_a_schedule_that_was_edited_in_prefect_has_a_deadline(schedule, deadline):
    assert find_deployed_deadline([{"schedule": schedule}], NOW) == deadline
