"""`tiering undo` and its runbook, unusual expiries, and the question that a future `--at` asks on a terminal."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.suites.runbooks.pages import Shell, follows
from tests.support.setups.few_datasets import FewDatasets
from tests.support.setups.installation import NOW, days_ago
from tests.support.terminal import answer_on_terminal
from tiering.context import open_current_stores
from tiering.model.watched import Series
from tiering.monitor.data import collect_data
from tiering.monitor.plan.alerts import evaluate_rules, firing_keys

slow = pytest.mark.slow
FAR = datetime(2200, 1, 1, tzinfo=UTC)
TYPO = ("overrides: {retention: 50y}", "overrides: {retention: 5y}")


@pytest.fixture
def site(fresh_settings, tmp_path):
    return FewDatasets.on(fresh_settings, tmp_path, "market_bars", "index_bars")


@pytest.fixture(scope="module")
def empty_site(module_settings, tmp_path_factory):
    return FewDatasets.on(module_settings, tmp_path_factory.mktemp("undo"), "market_bars", "news")


def warm_years(site, *years):
    for year in (*years, 2026):
        site.add_bars(datetime(year, 6, 1, tzinfo=UTC), 10, "index_bars")
    site.move("index_bars", "hot-to-warm")


def expire(site, *more):
    return site.ok("run", "expire", "--dataset", "index_bars", "--json", *more).json


def trash_tables(site):
    return site.sql("SELECT count(*) FROM pg_tables WHERE schemaname = 'tier_trash'")[0][0]


def alerts(site):
    with site.entered(), open_current_stores() as stores:
        values = collect_data(stores, NOW).values
    assert Series("unusually_expired_units", "index_bars") in values
    return firing_keys(evaluate_rules({}, values, 0))


@slow
@follows("undo", "Find the move", "Undo one move", "An unusual expiry")
def test_the_commands_of_the_undo_runbook_work(site):
    day = datetime(2024, 1, 5, tzinfo=UTC)
    shell = Shell(site.directory)
    for at in (day, NOW):
        site.add_bars(at, 10)
    site.move("market_bars", "hot-to-warm")
    site.add_bars(day, 2, first=9)
    site.move("market_bars", "merge")
    listed, _ = shell.follow("undo", "Find the move")
    assert "market_bars/2024-01-05" in listed.out
    dry, done, _ = shell.follow("undo", "Undo one move")
    assert "merges the late rows again" in dry.err
    assert "merges the late rows again" in done.err
    assert site.sql("SELECT count(*) FROM hot.market_bars_late WHERE ts = %s", (day,)) == [(2,)]
    assert site.sql("SELECT details->>'reason' FROM tiering.audit WHERE action = 'undo'") == [("ticket 4711",)]
    assert site.count("market_bars") == 21
    again = site.tiering("undo", "market_bars/2024-01-05")
    assert (again.code, "no complete copy" in again.err) == (1, True)

    warm_years(site, 2000)
    for mistaken in (True, False):
        site.set_policy(TYPO)
        assert "50y to 5y" in expire(site)["warnings"][0]
        assert alerts(site) == [("UnusualExpiry", "index_bars")]
        if mistaken:
            site.set_policy()
        shell.follow("undo", "An unusual expiry", only="--expired" if mistaken else "--accept")
        assert (site.count("index_bars"), alerts(site)) == (20 if mistaken else 10, [])
    site.ok("sweep", "--at", FAR)
    assert trash_tables(site) == 0
    shell.inline("undo", "Verification", "tiering explain market_bars market_bars/2024-01-05")
    shell.inline("undo", "Verification", "tiering fsck")


@slow
def test_small_expiries_add_up_and_a_held_unit_returns_against_the_policy(site):
    for year in (1960, 1961, 1970):  # they arrive in time, which makes no expiry unusual
        site.add_bars(datetime(year, 6, 1, tzinfo=UTC), 10, "index_bars")
    site.move("index_bars", "hot-to-warm", at=datetime(1970, 7, 1, tzinfo=UTC))
    site.add_bars(datetime(2015, 6, 1, tzinfo=UTC), 10, "index_bars")
    site.ok("hold", "place", "index_bars/1961-01-01", "--reason", "a case")
    assert expire(site)["warnings"] == [], "one yearly unit is usual, however small the dataset"
    site.ok("hold", "lift", "index_bars/1961-01-01", "--reason", "closed")
    assert "in 2 units" in expire(site)["warnings"][0]
    assert [
        one["is_kept"] for one in site.ok("sweep", "--at", FAR, "--json").json["swept"] if "trash" in one["location"]
    ] == [True, True]
    site.ok("fsck", "--at", datetime.now(UTC) + timedelta(days=10))

    site.ok("hold", "place", "index_bars/1960-01-01", "--reason", "a case")
    ran = site.tiering("undo", "index_bars", "--expired", "--json")
    assert (ran.code, [bool(one["refusal"]) for one in ran.json["units"]]) == (1, [False, True])
    assert site.count("index_bars") == 30


@slow
def test_since_undoes_every_later_move_and_erased_rows_do_not_return(fresh_settings, tmp_path):
    site = FewDatasets.on(fresh_settings, tmp_path, "social_posts")
    site.set_policy(("late: accept", "late: replace"))
    posts = [{"_id": n, "publish_time": days_ago(200), "author": {"user_id": f"user-{n % 2}"}} for n in range(10)]
    extra = {"platform": "x", "message_id": "m", "symbol": "AAPL"}
    with site.mongo() as database:
        database.social_posts.insert_many(
            [post | extra for post in (*posts, {"publish_time": NOW, "author": {"user_id": "user-2"}})]
        )
        site.move("social_posts", "hot-to-warm")
        database.social_posts.insert_many([post | extra | {"symbol": "MSFT"} for post in posts[:4]])
    site.move("social_posts", "merge", "warm-to-cold")
    site.ok("erase", "--user", "user-1", "--reason", "a request")
    assert site.ok("undo", "social_posts", "--since", NOW + timedelta(seconds=1), "--json").json["units"] == []
    undone = site.ok("undo", "social_posts", "--since", NOW, "--json").json["units"]
    assert [(one["transition"], one["row_count"], one["late_count"]) for one in undone] == [
        ("warm-to-cold", 5, 0),
        ("merge", 5, 2),
    ]
    assert "warm-to-cold run moves it again" in undone[0]["warning"]
    assert (site.count("social_posts"), site.count("social_posts", "user_id = 'user-1'")) == (6, 0)
    site.ok("erase", "--user", "user-1", "--verify")


@pytest.mark.parametrize(
    "words",
    [
        ["--expired"],
        ["market_bars/2024-01-05", "--since", NOW],
        ["bars"],
        ["market_bars/friday"],
        ["news", "--since", ""],
    ],
)
def test_bad_arguments_are_refused(empty_site, words):
    assert empty_site.tiering("undo", *words).code == 2


def on_terminal(site, answer, *words):
    return answer_on_terminal(site, answer, *words, "--at", FAR.isoformat(), "--json")


@slow
def test_a_future_date_asks_on_a_terminal(site):
    warm_years(site, 1960)
    expiring = ("run", "expire", "--dataset", "index_bars")
    code, printed, shown = on_terminal(site, b"\n", *expiring)
    assert (code, printed, site.count("index_bars")) == (1, b"", 20)
    assert "index_bars/1960-01-01" in shown
    assert "[y/N]" in shown
    code, printed, shown = on_terminal(site, b"y\n", *expiring)
    assert (code, printed[:1], site.count("index_bars")) == (1, b"{", 10)
    assert "is not confirmed" in shown, "the rows of 2026 do not expire early"

    site.sql("UPDATE tiering.trash SET trashed_at = %s, keep_until = NULL", (NOW,))
    code, _, shown = on_terminal(site, b"\x04", "sweep")
    assert (code, "tier_trash.index_bars_19600101" in shown, trash_tables(site)) == (1, True, 1)
    code, _, shown = on_terminal(site, b"n\n", "sweep", "--yes")
    assert (code, "[y/N]" in shown, trash_tables(site)) == (0, False, 0)
