"""`tiering init --older-than`: what it drafts and prints, and what a slip leaves behind."""

import pytest
import yaml

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation

OLDER = ("--older-than", "90d", "--at", NOW)


@pytest.fixture
def site(fresh_settings, tmp_path):
    """An installation with an order for each day of the 1,000 days before 2026-05-01, and an item for each order."""
    site = Installation.configured(without_mongo(fresh_settings), tmp_path)
    site.sql(
        """CREATE TABLE orders (id int PRIMARY KEY, user_id int, status text, created_at timestamptz NOT NULL);
           CREATE TABLE items (id int PRIMARY KEY, order_id int NOT NULL REFERENCES orders ON DELETE CASCADE);
           CREATE INDEX ON orders (created_at); CREATE INDEX ON items (order_id);
           INSERT INTO orders
           SELECT n, n, 'paid', timestamptz '2026-05-01Z' - n * interval '24 h' FROM generate_series(1, 1000) n;
           INSERT INTO items SELECT id, id FROM orders"""
    )
    return site


def read_draft(site):
    return yaml.safe_load((site.directory / "policies.yaml").read_text())


def test_the_age_counts_from_today_and_the_output_is_short(site):
    ran = site.ok("init", "orders", *OLDER)

    draft = read_draft(site)
    assert (draft["defaults"], draft["history"]["warm_to_cold"]) == (0.9, "90d")
    assert draft["datasets"]["orders"]["unit"] == "7d"
    [(count,)] = site.sql("SELECT count(*) FROM orders WHERE created_at < '2026-03-12Z'")
    assert f"created_at < 2026-03-12 {count}" in " ".join(ran.out.split())
    assert ran.err.splitlines() == ["Wrote policies.yaml with 2 datasets.", "Next: `tiering run`"]
    assert "move_when" in ran.out
    assert "subject" not in ran.out
    assert "subject" in (site.directory / "policies.yaml").read_text()


def test_the_released_form_counts_from_the_newest_row_and_says_how_to_switch(site):
    ran = site.ok("init", "orders", "--after", "90d", "--at", NOW)

    assert "defaults" not in read_draft(site)
    assert read_draft(site)["datasets"]["orders"]["unit"] == "1mo"
    assert "created_at < 2026-01-01" in ran.out
    assert "--older-than 90d" in ran.err


def test_a_slip_leaves_no_file(site):
    site.sql("CREATE TABLE timeless (id int PRIMARY KEY)")
    for words, code in (("order", 2), ("orders --after 1y", 2), ("timeless", 3), ("--min-mb 100", 3)):
        assert site.tiering("init", *words.split(), *OLDER).code == code, words
        assert not (site.directory / "policies.yaml").exists(), words
    assert site.tiering("init", "timeless", *OLDER, "--json").json["file"] is None


def test_another_file_must_be_named_by_the_variable(site):
    assert (
        "`export TIERING_POLICIES='my orders.yaml'`" in site.ok("init", "orders", *OLDER, "--out", "my orders.yaml").err
    )
