"""`tiering plan` knows the rows of partitions that PostgreSQL has not analysed yet."""

import pytest

from tests.support.setups.few_datasets import FewDatasets
from tests.support.setups.installation import NOW, days_ago


@pytest.mark.slow
def test_a_plan_right_after_a_load_counts_rows(fresh_settings, tmp_path):
    site = FewDatasets.on(fresh_settings, tmp_path, "market_bars")
    lines = [f"S{n},{days_ago(days):%F},10,11,9,10,100" for days in (0, 30, 31) for n in range(days + 1)]
    (tmp_path / "bars.csv").write_text("\n".join(["symbol,date,open,high,low,close,volume", *lines]))
    site.ok("load", "bars.csv", "--set", "market=US", "--set", "timeframe=1d", "--set", "source=mine")

    def planned():
        (plan,) = site.ok("plan", "--dataset", "market_bars", "--at", NOW, "--json").json["plans"]
        return [move["row_count"] for move in plan["moves"] if move["transition"] == "hot-to-warm"]

    assert planned() == [32, 31]
    site.add_bars(days_ago(30), 40_000, first=100)  # more pages than are sampled
    assert planned() == [32, pytest.approx(40_031, rel=0.2)]
