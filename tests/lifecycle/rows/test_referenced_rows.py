"""Deleting a row that a tiered table refers to is ordinary activity, and not a migration."""

import psycopg2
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


@pytest.mark.parametrize(
    ("action", "value"), [("SET NULL", "NULL"), pytest.param("SET DEFAULT", 0, marks=pytest.mark.slow)]
)
def test_a_referenced_row_is_deleted_once_the_moved_rows_are_updated(open_shop, action, value):
    shop = open_shop(EVENTS)
    move_events(shop, action)
    with pytest.raises(psycopg2.errors.ForeignKeyViolation, match="tiering update events"):
        shop.own("DELETE FROM owners WHERE id = 3")
    shop.ok("update", "events", "--set", f"n = {value}", "--where", "n = 3")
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
