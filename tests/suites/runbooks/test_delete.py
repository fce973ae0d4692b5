"""Delete rows from every tier in a shell, and undo it."""

import re

import pytest

from tests.support.setups.installation import NOW, days_ago

pytestmark = pytest.mark.slow


def test_a_misspelt_symbol_is_deleted_and_brought_back(site, shell):
    for at in (NOW, days_ago(40), days_ago(900)):
        site.add_bars(at, 3)
    site.sql("UPDATE hot.market_bars SET symbol = 'APPL' WHERE symbol = 'S1'")
    site.move("market_bars", "hot-to-warm", "warm-to-cold")
    site.sweep_at_once()
    assert site.sql("DELETE FROM hot.market_bars WHERE ts < %s RETURNING 1", (NOW,)) == []

    delete = """tiering delete market_bars --where "symbol = 'APPL'" """
    previewed = shell.run(f"{delete} --dry-run")
    assert "3 rows in 3 units" in previewed.out
    assert previewed.out.count("APPL") == 3
    deleted = shell.run(f"{delete} --reason 'ticket 4711' --max-rows 100000")
    assert (site.count("market_bars", "symbol = 'APPL'"), site.count("market_bars")) == (0, 6)
    assert "0 rows" in shell.run(f"{delete} --dry-run").out
    shell.run("tiering fsck")

    number = re.search(r"--delete (\d+)", deleted.err)[1]
    assert f"delete {number}" in shell.run("tiering undo").out
    shell.run(f"tiering undo --delete {number} --reason 'wrong symbol'")
    assert site.count("market_bars", "symbol = 'APPL'") == 3
