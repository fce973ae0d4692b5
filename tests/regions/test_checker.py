"""The checker of `make regions` accepts a correct history, and reports each kind of violation."""

from dataclasses import replace

import pytest

from tests.suites.faults.regions.hosts.checker import (
    POSTGRESQL,
    History,
    Switch,
    Write,
    check_contents,
    check_one_writer,
    check_restore,
)

FAILOVER = Switch("east", "west", 15, 29, {POSTGRESQL: 14})
FAILBACK = Switch("west", "east", 50, 55, None)
SURVIVING = {10, 30, 40, 60}


def write(second, region):
    return Write(second, POSTGRESQL, region, "app", second, second + 0.1, True)


@pytest.fixture
def history():
    """Each row's id is the second at which it was written. Row 20 was lost in the failover."""
    regions = {10: "east", 20: "east", 30: "west", 40: "west", 60: "east"}
    return History([write(second, region) for second, region in regions.items()], [FAILOVER, FAILBACK])


def test_a_correct_history_passes(history):
    history.writes.append(replace(write(35, "east"), is_acknowledged=False))
    assert check_one_writer(history) == []
    assert check_contents(history, POSTGRESQL, SURVIVING) == []
    assert check_restore(history.writes, SURVIVING, {10, 30}, at=35) == []


@pytest.mark.parametrize(("second", "region"), [(5, "west"), (35, "east"), (61, "west")])
def test_a_second_writer_is_found(history, second, region):
    history.writes += [write(1, "east"), write(second, region)]
    assert "two regions" in check_one_writer(history)[0]


def test_a_replaced_primary_may_write_only_just_after_its_start(history):
    history.boots.append(("east", 32))
    history.writes.append(write(35, "east"))
    assert check_one_writer(history) == []
    history.writes.append(write(41, "east"))
    assert "two regions" in check_one_writer(history)[0]


@pytest.mark.parametrize("lost", sorted(SURVIVING))
def test_a_loss_outside_the_reported_window_is_found(history, lost):
    assert "lost outside" in check_contents(history, POSTGRESQL, SURVIVING - {lost})[0]


def test_duplicated_unknown_and_deleted_rows_are_found(history):
    history.deleted.add(30)
    problems = "\n".join(check_contents(history, POSTGRESQL, [*SURVIVING, 10, 99]))
    assert all(text in problems for text in ("duplicated", "nobody wrote", "deleted rows are back"))


@pytest.mark.parametrize(("restored", "text"), [({10}, "lacks"), ({10, 20, 30}, "discarded"), ({10, 30, 40}, "later")])
def test_a_wrong_restore_is_found(history, restored, text):
    assert text in check_restore(history.writes, SURVIVING, restored, at=35)[0]
