"""Which changes of a source's content are a loss."""

from dataclasses import replace

import pytest

from tests.backup.plan.entries import entry
from tiering.backup.plan.losses import TableStatistics, estimate_rows, find_losses
from tiering.backup.plan.source_inventory import FACT

MB = 1 << 20
ANALYZED = TableStatistics(MB, MB, 9000, 9000, 0)


def good_ids(*contents, moved=0):
    entries = []
    for hours, content in enumerate(contents):
        listed = entry(str(hours), 0, 1, hours=hours)
        facts = {FACT: {"backup_id": str(hours), "content": content}}
        entries.append(replace(listed, backup=replace(listed.backup, facts=facts)))
    return [loss.good_backup_id for loss in find_losses(entries, ["shop"], lambda _: moved)]


@pytest.mark.parametrize(("counts", "moved", "expected"), [
    ([9000, 4500], 0, []),
    ([9000, 4499], 0, ["0"]),
    ([9000, 9000, 0, 0, 0], 0, ["1"]),
    ([9000, 6000, 4000], 0, ["0"]),
    ([9000, 100], 8900, []),
    ([9000, 100], 300, ["0"]),
    ([999, 0], 0, []),
])  # fmt: skip
def test_more_than_half_must_be_gone_without_a_move(counts, moved, expected):
    assert good_ids(*({"shop": (count, count)} for count in counts), moved=moved) == expected


def test_a_large_neighbor_does_not_hide_a_dropped_database():
    assert good_ids({"shop": (9000, 9000), "logs": (MB, MB)}, {"logs": (MB, MB)}) == ["0"]


def test_an_unreadable_database_is_not_lost():
    assert not good_ids({"shop": (9000, 9000)}, {"shop": None})


@pytest.mark.parametrize("statistics", [
    pytest.param(TableStatistics(MB, MB, 9000, 0, 0), id="after a crash"),
    pytest.param(TableStatistics(MB, 0, -1, 0, 0), id="after pg_upgrade"),
    pytest.param(TableStatistics(MB, 0, 0, 0, 0), id="analyzed while empty"),
    pytest.param(TableStatistics(MB, MB, 9000, 27_000, 0), id="inserts counted again"),
    pytest.param(TableStatistics(9 * MB, MB, 9000, 9000, 72_000), id="bloated"),
    pytest.param(TableStatistics(None, MB, 9000, 9000, 0), id="locked"),
])  # fmt: skip
def test_outdated_statistics_are_not_reported_as_lost_rows(statistics):
    assert not good_ids(*({"shop": estimate_rows([table])} for table in (ANALYZED, statistics, ANALYZED)))
