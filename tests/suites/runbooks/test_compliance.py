"""The runbooks for legal holds and for erasure."""

from datetime import UTC, datetime

import pytest

from tests.suites.runbooks.pages import follows
from tests.support.setups.installation import NOW, days_ago

pytestmark = pytest.mark.slow


@follows("../reference/erasure", "Find data at risk")
def test_data_at_risk_is_found_and_held(site, shell):
    site.add_bars(NOW, 1)
    site.add_bars(datetime(2013, 1, 7, 15, tzinfo=UTC), 10)
    site.move("market_bars", "hot-to-warm", "expire")
    site.add_bars(datetime(2014, 1, 6, 15, tzinfo=UTC), 10)
    site.move("market_bars", "hot-to-warm")

    due, expired = shell.follow("../reference/erasure", "Find data at risk")
    assert "market_bars/2014-01-06" in due.out
    assert "tier_trash.market_bars_20130107" in expired.out
    shell.run("tiering hold place market_bars --reason 'order of 3 March'")
    for verb in ("place", "lift"):
        shell.run(f"tiering hold {verb} market_bars/2014-01-06 --reason 'case 12/2024'")
    holds = shell.run("tiering hold list")
    assert "order of 3 March" in holds.out
    assert "2014-01-06" not in holds.out

    assert "held" in shell.run("tiering explain market_bars").out
    assert "expire" not in shell.run("tiering plan").out.split()
    site.move("market_bars", "expire")
    site.sweep_at_once()
    assert site.count("market_bars") == 11
    assert site.sql("SELECT count(*) FROM pg_tables WHERE schemaname = 'tier_trash'") == [(1,)]


def test_person_is_erased_from_every_tier(site, shell):
    for at in (NOW, days_ago(100), days_ago(900)):
        site.sql(
            """INSERT INTO hot.user_activity (user_id, activity_id, ts, action)
               SELECT 'u-47' || n, gen_random_uuid(), %s, 'login' FROM generate_series(10, 19) n""",
            (at,),
        )
    site.move("user_activity", "hot-to-warm", "warm-to-cold", at=datetime.now(UTC))

    planned = shell.run("tiering erase --user u-4711 --dry-run")
    shell.run("tiering erase --user u-4711 --verify", 3)
    assert "user_activity" in planned.out
    assert site.count("user_activity", "user_id = 'u-4711'") == 3
    erased = shell.run("tiering erase --user u-4711 --reason 'case 88' --json")

    assert erased.json["complete"]
    assert erased.json["proof"]["hits"] == []
    shell.run("tiering fsck")
    shell.follow("../handbook/erasure", "3. Verify")
    assert (site.count("user_activity", "user_id = 'u-4711'"), site.count("user_activity")) == (0, 27)
