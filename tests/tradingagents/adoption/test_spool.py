"""Spooled rows come back unchanged, exactly once, and in time order."""

from __future__ import annotations

import random
from collections import Counter
from datetime import UTC, datetime, timedelta, timezone
from itertools import pairwise

import pytest

from tests.support.difficult import TEXTS
from tiering.errors import StoreFull
from tiering.tradingagents.adoption.stores.spool import open_spool

NAMES = ("at", 'a "name"; of its own', "rows")
NOON = datetime(1970, 1, 1, 12, tzinfo=UTC)
LIKE_NUMBERS = ("007", "1e3", "1.50", "")


def size_of(rows):
    return sum(len(text or "") for row in rows for text in row)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_parts_contain_every_row_once_and_never_split_a_timestamp(seed, tmp_path):
    dice = random.Random(seed)
    instants = [datetime.min.replace(tzinfo=UTC) + timedelta(days=1), NOON, NOON + timedelta(microseconds=1)]
    instants += [NOON + timedelta(days=dice.randrange(-9_000, 30_000)) for _ in range(dice.choice((0, 200)))]
    values = (*TEXTS, *LIKE_NUMBERS, None)
    given = [(at, (at.isoformat(), *dice.choices(values, k=2))) for at in dice.choices(instants, k=7_000)]
    characters = size_of(texts for _, texts in given) // dice.randrange(2, 30)
    with open_spool(NAMES, tmp_path) as spool:
        spool.add((at.astimezone(timezone(timedelta(hours=dice.choice((0, 8))))), texts) for at, texts in given)
        parts = [
            (first, last, [tuple(row[name] for name in NAMES) for row in table.to_pylist()])
            for first, last, table in spool.parts(characters)
        ]
    assert Counter(row for *_, rows in parts for row in rows) == Counter(texts for _, texts in given)
    assert all(before[1] < after[0] for before, after in pairwise(parts))
    assert all(size_of(rows) >= characters for *_, rows in parts[:-1])
    for first, last, rows in parts:
        times = [datetime.fromisoformat(row[0]) for row in rows]
        assert (min(times), max(times)) == (first, last)
        assert size_of(row for row in rows if row[0] != last.isoformat()) < characters
    assert not list(tmp_path.iterdir())


def test_empty_spool_has_no_parts(tmp_path):
    with open_spool(NAMES, tmp_path) as spool:
        spool.add([])
        assert not list(spool.parts(1))


def test_full_disk_error_names_the_directory_and_the_setting(tmp_path):
    def fill():
        with open_spool(["text"], tmp_path) as spool:
            spool._database.execute("PRAGMA max_page_count = 10")  # SQLite then fails as on a full disk
            spool.add([(NOON, ["x" * 100_000])])

    with pytest.raises(StoreFull, match="TIERING_SCRATCH_DIR") as refused:
        fill()
    assert str(tmp_path) in str(refused.value)
    assert not list(tmp_path.iterdir())
