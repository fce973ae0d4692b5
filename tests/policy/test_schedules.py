"""The `schedules:` section. The oracle for cron expressions is Prefect's own validation and scheduler."""

import asyncio
import json
import random
from datetime import UTC, datetime

import pytest

from tests.support.seeds import choose_seed
from tiering.errors import PolicyError
from tiering.policy.parser import parse_policies
from tiering.policy.schedules import parse_schedules

RANGES = ((0, 59), (0, 23), (1, 28), (1, 12), (0, 6))
SCRAPS = (
    *"0123456789*/-,*  ",
    "*",
    "60",
    "31",
    "feb",
    "mon",
    "SUN",
    "L",
    "#",
    "?",
    "R",
    "h",
    "²",
    "٣",
    "UTC",
    "daily",
    "every",
)


def parse(value):
    (found,) = parse_schedules(f"schedules:\n  sweep/all: {value}\n", "p.yaml").values()
    return [(one.cron, one.timezone) for one in found]


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("30 2 * * *", [("30 2 * * *", "UTC")]),
        ("0 8 * * mon-fri Asia/Shanghai", [("0 8 * * mon-fri", "Asia/Shanghai")]),
        ("{cron: '*/5  * * * *', timezone: Europe/Paris}", [("*/5 * * * *", "Europe/Paris")]),
        (
            "[daily 02:00 UTC, daily at 9:05 America/New_York]",
            [("0 2 * * *", "UTC"), ("5 9 * * *", "America/New_York")],
        ),
        ("[every 4h, every 1 hour, every 24h]", [("0 */4 * * *", "UTC"), ("0 * * * *", "UTC"), ("0 0 * * *", "UTC")]),
        ("every 15min", [("*/15 * * * *", "UTC")]),
        ("off", []),
        ("'off'", []),
    ],
)
def test_every_form_of_a_schedule_is_parsed(value, expected):
    assert parse(value) == expected


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("61 * * * *", "not a valid minute.*from 0 to 59"),
        ("0 0 * * funday", "not a valid day of the week"),
        ("0 0 30 2 *", "a day that does not exist"),
        ("0 0 0 * * *", "has 6 fields"),
        ("0 2 * *", "not a schedule.*daily 02:30 UTC"),
        ("daily 25:00 UTC", "not a schedule"),
        ("daily 02:00", "has no time zone.*daily 02:00 UTC"),
        ("daily 02:00 Asia/Shangai", "Did you mean 'Asia/Shanghai'"),
        ("daily 02:00 utc", "Did you mean 'UTC'"),
        ("{cron: 0 2 * * *, timezone: Berlin}", "Did you mean 'Europe/Berlin'"),
        ("{cron: 0 2 * * *, timezone: localtime}", "not a time zone"),
        ("{cron: 0 2 * * *, timzone: UTC}", "Did you mean 'timezone'"),
        ("{cron: 0 2 * * *, parameters: [a]}", "must map"),
        ("every 5h", "do not divide a day"),
        ("every 7min", "do not divide an hour"),
        ("every 4m", "not a schedule"),
        ("[every 1h, 0 * * * *]", "twice"),
        ("on", "not a schedule"),
        ("", "not a schedule"),
    ],
)
def test_policy_with_a_bad_schedule_is_refused(value, message):
    with pytest.raises(PolicyError, match=f"(?s)p.yaml: schedules.sweep/all.*{message}"):
        parse_policies(f"schedules:\n  sweep/all: {value}\n", "p.yaml")


def draw_cron(dice):
    def part(low, high):
        first = dice.randint(low, high - 1)
        last = dice.randint(first + 1, high)
        step = dice.randint(1, high)
        return dice.choice([str(first), str(last), f"{first}-{last}", f"{first}-{last}/{step}", f"*/{step}"])

    return " ".join(dice.choice(["*", ",".join(part(*ends) for _ in range(dice.randint(1, 3)))]) for ends in RANGES)


@pytest.mark.slow
def test_standard_expressions_are_accepted_and_prefect_runs_whatever_is_accepted():
    from prefect.server.schemas.schedules import CronSchedule

    dice = random.Random(choose_seed())
    accepted = set()
    for _ in range(300):
        cron = draw_cron(dice)
        assert parse(json.dumps(cron)) == [(cron, "UTC")]
        accepted.add((cron, "UTC"))
        for _ in range(10):
            place = dice.randrange(len(cron))
            try:
                accepted.update(
                    parse(json.dumps(cron[:place] + dice.choice(SCRAPS) + cron[place + dice.randint(0, 2) :]))
                )
            except PolicyError as exc:
                assert exc.hint  # noqa: PT017
    assert len(accepted) > 320, "some of the damaged expressions are still valid"

    async def require_dates():
        for cron, zone in sorted(accepted):
            clock = CronSchedule(cron=cron, timezone=zone)
            assert await clock.get_dates(n=1, start=datetime(2027, 1, 1, tzinfo=UTC)), cron

    asyncio.run(require_dates())
