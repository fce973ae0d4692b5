"""Deleting a row that a tiered table refers to is ordinary activity, and not a migration."""

import pytest

from tests.support.setups.shop import EVENTS


def move_events(shop, action):
    """Move events that refer to eight owners. Those that stay are of many days, as a migration's evidence must be."""
    shop.both(f"""CREATE TABLE owners (id int PRIMARY KEY);
                  INSERT INTO owners SELECT generate_series(0, 7);
                  INSERT INTO events SELECT -n, 0, timestamptz '2026-06-15Z' - n * interval '7 h'
                  FROM generate_series(1, 95) n;
                  UPDATE events SET n = abs(id) % 8;
                  ALTER TABLE events ALTER n SET DEFAULT 0, ADD FOREIGN KEY (n) REFERENCES owners ON DELETE {action},
                                     ADD code int GENERATED ALWAYS AS (n + 100) STORED""")
    shop.move("events", "hot-to-warm")


@pytest.mark.parametrize("action", ["SET NULL", pytest.param("SET DEFAULT", marks=pytest.mark.slow)])
def test_untier_follows_the_deletion_of_a_referenced_row(open_shop, action):
    shop = open_shop(EVENTS)
    move_events(shop, action)
    shop.both("DELETE FROM owners WHERE id = 3")
    shop.ok("untier", "events")
    shop.assert_all_in_place("events")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("update", "is_migration"), [("n = NULL WHERE n = 3", False), ("n = NULL", True), ("n = 4 WHERE n = 3", True)]
)
def test_other_updates_of_a_reference_are_still_noticed(open_shop, update, is_migration):
    shop = open_shop(EVENTS)
    move_events(shop, "NO ACTION")
    shop.own(f"UPDATE events SET {update}")
    assert ("updated throughout" in shop.tiering("doctor", "--json").out) == is_migration
