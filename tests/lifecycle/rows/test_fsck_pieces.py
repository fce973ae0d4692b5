"""`fsck --deep` reads a table and its warm units in pieces, each with a snapshot of its own."""

import pytest

from tests.support.pieces import shorten_pieces
from tests.support.setups.installation import NOW
from tests.support.setups.shop import EVENTS, REPLACING
from tiering.context import open_current_stores
from tiering.query.api import query
from tiering.stores.postgres.connection import fetch_value

OLDER_SNAPSHOTS = """SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
                     AND application_name = 'tiering' AND xact_start < %s"""


@pytest.mark.parametrize("two_databases", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_no_snapshot_outlasts_a_piece_and_a_reused_key_is_still_found(open_shop, two_databases):
    shop = open_shop(EVENTS, two_databases=two_databases)
    shop.move("events", "hot-to-warm")
    shop.both("INSERT INTO events SELECT n, n, '2026-06-01Z' FROM generate_series(10001, 12000) n")
    with shop.entered(), open_current_stores() as stores:
        shorten_pieces(stores.hot, stores.warm)
        piece_times = ["-infinity"]

        def check_snapshots(place, row_count):
            assert row_count < 200
            for database in (stores.hot, stores.warm):
                with database.transaction("count", "snapshots") as connection:
                    assert fetch_value(connection, OLDER_SNAPSHOTS, (piece_times[-1],)) == 0
                    now = fetch_value(connection, "SELECT clock_timestamp()")
            piece_times.append(now)

        statement = "SELECT count(*), sum(id) FROM events"
        assert query(stores, statement, is_piecewise=True, progress=check_snapshots) == query(stores, statement)
        assert len(piece_times) > 20
    shop.ok("fsck", "--deep", "--at", NOW)
    shop.move("events", "compress")
    shop.own(f"{REPLACING} INSERT INTO events VALUES (12, 0, '2026-06-01Z')")
    [finding] = shop.tiering("fsck", "--deep", "--at", NOW, "--json").json["findings"]
    assert finding["finding"] == "1 key with several rows: (id) = (12)"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "row"),
    [
        ("ALTER TABLE events DROP CONSTRAINT events_pkey", "12, 0, '2026-06-01Z'"),
        ("ALTER TABLE events ADD code numeric UNIQUE; UPDATE events SET code = id", "9999, 0, '2026-06-01Z', 12.00"),
    ],
)
def test_a_key_without_an_index_and_one_with_two_spellings_are_checked(open_shop, change, row):
    shop = open_shop(EVENTS)
    shop.add_key("events", "acknowledge: [unindexed_key]")
    shop.both(change)
    shop.move("events", "hot-to-warm", "warm-to-cold")
    assert shop.ok("fsck", "--deep", "--at", NOW, "--json").json["findings"] == []
    shop.own(f"{REPLACING} INSERT INTO events VALUES ({row})")
    [finding] = shop.tiering("fsck", "--deep", "--at", NOW, "--json").json["findings"]
    assert finding["code"] == "reused_key"
