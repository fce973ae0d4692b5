"""A moved row that the application writes again with another time keeps its children, whichever hint is followed."""

import re
from pathlib import Path

import pytest

from tests.suites.hints.following import CHILD, CHILD_ENTRY, follow, printed_options, refusal_of
from tests.support.setups.installation import NOW
from tests.support.setups.shop import REPLACING

pytestmark = pytest.mark.slow

WITH_CHILD = ("datasets:\n", f"datasets:\n{CHILD_ENTRY}")
OLD_TIME = "2025-01-01 05:00:00.123456+00"
NEW_TIME = "2026-06-02 00:00:00+00"
OLD_ROW = f"id = 5 AND at = '{OLD_TIME}'"
RUNBOOK = Path(__file__).parents[3] / "docs/runbooks/quarantine.md"


@pytest.fixture
def rewrite(create):
    """A function that moves row 5 with its child, and writes it again. The twin gets an UPDATE that keeps the time."""

    def write_again(time=NEW_TIME, change=""):
        site = create(WITH_CHILD, change=f"{CHILD}; UPDATE t SET at = '{OLD_TIME}' WHERE id = 5; {change}").tier()
        site.own(f"{REPLACING} INSERT INTO t VALUES (5, '{time}', 500, 'u2')")
        site.twin("UPDATE t SET v = 500 WHERE id = 5")
        return site

    return write_again


def follow_update(site, message):
    """Run the first statement or command of a message, which must be the UPDATE that sets the time back."""
    statement = re.search("`(UPDATE .*?|tiering (delete|release|withheld) .*?)`", message)[1]
    assert statement.startswith("UPDATE"), message
    [(old_time,)] = site.query("SELECT t.at::text FROM t WHERE id = 5 AND v = 5")
    values = {"TIME_COLUMN": "at", "OLD_TIME": old_time, "CONDITION": "id = 5", "TABLE": "t"}
    site.own(re.sub("|".join(values), lambda name: values[name[0]], statement))


def assert_repaired(site):
    site.move("t", "merge")
    assert not site.ok("fsck", "--deep", "--at", NOW, "--json").json["findings"]
    site.assert_returns("child")


@pytest.mark.parametrize("source", ["delete", "fsck", "runbook"])
def test_the_first_advice_loses_nothing(rewrite, source):
    site = rewrite()
    if source == "delete":
        message = refusal_of(site, "delete", "t", "--where", OLD_ROW)
    elif source == "fsck":
        findings = site.tiering("fsck", "--deep", "--at", NOW, "--json").json["findings"]
        [message] = [finding["remedy"] for finding in findings]
    else:
        message = RUNBOOK.read_text().partition("### Repeated unique values")[2]
    site.assert_same_answer("child")
    follow_update(site, message)
    assert_repaired(site)


def test_a_time_that_was_cut_to_milliseconds_is_set_back(rewrite):
    site = rewrite("2025-01-01 05:00:00.123+00")
    quarantined = site.run("t", "merge")
    assert quarantined.code == 3
    assert "child rows" in refusal_of(site, "delete", "t", "--where", OLD_ROW)
    follow_update(site, quarantined.err)
    site.ok(*re.search("`tiering (release [^ `]*)`", quarantined.err)[1].split())
    assert_repaired(site)


def test_a_newer_version_that_has_moved_protects_the_children_too(rewrite):
    site = rewrite("2026-01-02 00:00:00+00")
    site.move("t", "merge")
    message = refusal_of(site, "delete", "t", "--where", OLD_ROW)
    site.ok("untier", "t", "--from", "2026-01-01", "--to", "2026-02-01")
    follow_update(site, message)
    site.ok("untier", "t", "--resume-tiering")
    assert_repaired(site)


@pytest.mark.parametrize("choice", ["both rows", "option"])
def test_the_children_are_deleted_if_no_row_survives_or_the_user_insists(rewrite, choice):
    site = rewrite()
    site.twin("DELETE FROM t WHERE id = 5")
    if choice == "both rows":
        site.ok("delete", "t", "--where", "id = 5")
    else:
        message = refusal_of(site, "delete", "t", "--where", OLD_ROW, "--dry-run")
        site.ok("delete", "t", "--where", OLD_ROW, *printed_options(message, "--with-children"))
        site.twin(f"INSERT INTO t VALUES (5, '{NEW_TIME}', 500, 'u2')")
    site.assert_same_answer("t", "child")


def test_an_older_version_without_children_is_deleted(rewrite):
    site = rewrite(change="DELETE FROM child WHERE t_id = 5")
    site.ok("delete", "t", "--where", "id < 7 AND at < '2026-01-01Z'")
    site.twin(f"UPDATE t SET at = '{NEW_TIME}' WHERE id = 5; DELETE FROM t WHERE id < 7 AND id <> 5")
    site.assert_same_answer("t", "child")


def test_a_key_of_several_columns_is_compared_whole(create):
    key = ("key: [id], unit", "key: [owner, id], unit")
    child = r"""UPDATE t SET owner = owner || E'%s''\\\t';
                CREATE TABLE child (id int PRIMARY KEY, owner text, t_id int, FOREIGN KEY (owner, t_id) REFERENCES t);
                INSERT INTO child SELECT id, owner, id FROM t"""
    site = create(key, WITH_CHILD, key="PRIMARY KEY (owner, id)", change=child).tier()
    site.own(f"{REPLACING} INSERT INTO t SELECT 5, '{NEW_TIME}', 0, owner FROM twin.t WHERE id = 4")
    site.ok("delete", "t", "--where", "v IN (4, 5)", "--dry-run")
    site.own(f"{REPLACING} INSERT INTO t SELECT 5, '{NEW_TIME}', 0, owner FROM twin.t WHERE id = 5")
    assert "--with-children" in refusal_of(site, "delete", "t", "--where", "v IN (4, 5)")
    site.assert_same_answer("child")


def test_deep_archive_does_not_stop_a_delete_of_newer_rows(rewrite):
    site = rewrite(change="INSERT INTO t VALUES (99, '2025-01-02Z')")  # so that the file's statistics cover id 15
    site.destroy_object(*[key for key in site.lake_keys("lake/t/") if key.endswith(".parquet")])
    site.sql("UPDATE tiering.unit SET storage_class = 'DEEP_ARCHIVE' WHERE tier = 'cold'")
    site.ok("delete", "t", "--where", "id = 15 AND at >= '2026-01-01Z'")
    assert site.sql("SELECT id FROM warm.t ORDER BY id") == [(number,) for number in range(10, 20) if number != 15]


def test_a_child_that_was_written_again_under_another_parent_keeps_its_own_children(create):
    entry = ("datasets:\n", "datasets:\n  leaf: {parent: child, table: Shop.leaf, key: [id]}\n")
    leaf = """CREATE TABLE leaf (id int PRIMARY KEY, child_id int REFERENCES child ON DELETE CASCADE);
              INSERT INTO leaf SELECT id, id FROM child"""
    site = create(WITH_CHILD, entry, change=CHILD + leaf).tier()
    site.own(f"{REPLACING} INSERT INTO child VALUES (105, 25, 'again')")
    assert "leaf" in refusal_of(site, "delete", "t", "--where", "id = 5")
    site.assert_same_answer("t", "leaf")


@pytest.mark.parametrize("source", ["untier", "drop"])
def test_a_withheld_version_gives_its_children_to_the_row_that_survives(rewrite, source):
    site = rewrite()
    message = refusal_of(site, "untier", "t")
    assert "Relax" not in message
    assert "`tiering withheld t`" in site.tiering("uninstall", "--dry-run").err
    if source == "drop":
        assert "--with-children" in refusal_of(site, "delete", "t", "--where", OLD_ROW)
        message = refusal_of(site, "withheld", "t", "--where", "true", "--drop")
    follow_update(site, message)
    site.ok("untier", "t")
    site.assert_all_in_place("t", "child")


def test_the_children_of_another_row_with_the_same_key_are_dropped_first(rewrite):
    site = rewrite()
    refusal_of(site, "untier", "t")
    follow(site, refusal_of(site, "withheld", "t", "--where", "true", "--drop"), "--drop", CONDITION="t_id = 5")
    site.ok("withheld", "t", "--where", "true", "--drop")
    site.twin(f"DELETE FROM t WHERE id = 5; INSERT INTO t VALUES (5, '{NEW_TIME}', 500, 'u2')")
    site.assert_all_in_place("t", "child")


def test_dropping_withheld_orphans_spares_the_children_of_a_row_that_survives(create):
    people = """CREATE TABLE people (name text PRIMARY KEY); INSERT INTO people SELECT DISTINCT owner FROM t;
                ALTER TABLE t ADD FOREIGN KEY (owner) REFERENCES people ON DELETE CASCADE;
                INSERT INTO people VALUES ('gone'); UPDATE t SET owner = 'gone' WHERE id IN (4, 5)"""
    site = create(WITH_CHILD, change=CHILD + people).tier()
    site.own(f"{REPLACING} INSERT INTO t VALUES (5, '{NEW_TIME}', 500, 'u2')")
    site.twin("UPDATE t SET v = 500, owner = 'u2' WHERE id = 5")
    site.both(f"{REPLACING} DELETE FROM people WHERE name = 'gone'")
    refusal_of(site, "untier", "t")
    site.ok("withheld", "t", "--where", "id = 4", "--drop")
    site.assert_same_answer("child")
    follow_update(site, refusal_of(site, "withheld", "t", "--where", "true", "--drop"))
    site.ok("untier", "t")
    site.assert_all_in_place("t", "child")
