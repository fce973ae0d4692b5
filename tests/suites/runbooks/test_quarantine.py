"""The runbook for a quarantined unit."""

from datetime import UTC, datetime

import pytest

from tests.suites.runbooks.pages import Shell, follows

DAY = datetime(2024, 1, 5, 15, tzinfo=UTC)


def quarantine(site, at=DAY):
    """Make a day's move fail its checkpoint: one bar's low is above its high."""
    site.add_bars(at, 10)
    site.sql("UPDATE hot.market_bars SET low = 95 WHERE symbol = 'S3' AND ts = %s", (at,))
    assert site.tiering("run", "hot-to-warm", "--dataset", "market_bars").code == 3


@follows("README", "Runbooks")
@follows("quarantine", "Diagnosis", "Correcting rows in a sealed unit", "Verification")
def test_wrong_row_is_corrected_and_its_unit_moves(site):
    quarantine(site)
    shell = Shell(site.directory)

    explained, result, moves = shell.follow("quarantine", "Diagnosis")
    assert "quarantined" in explained.out
    assert "S3" in result.out
    assert "hot.market_bars_20240105" in moves.out
    shell.follow("quarantine", "Correcting rows in a sealed unit", fill={"…": "symbol = 'S3'"})
    shell.follow("quarantine", "Resolution", only=slice(1))

    _, audit = shell.follow("quarantine", "Verification")
    assert "(1 row)" in audit.out
    assert site.sql("SELECT count(*), max(low)::float FROM warm.market_bars") == [(10, 9.5)]


@pytest.mark.slow
@follows("quarantine", "Resolution")
def test_forced_release_overrides_the_checkpoint(site, shell):
    quarantine(site)
    shell.follow("quarantine", "Resolution", only=slice(1))
    quarantine(site, DAY.replace(day=8))
    assert site.sql("SELECT count(*) FROM tiering.move WHERE state = 'QUARANTINED'") == [(2,)], "it failed again"

    shell.follow("quarantine", "Resolution", only=slice(1, None))

    _, audit = shell.follow("quarantine", "Verification")
    assert "half session" in audit.out
    assert "forward-adjusted" in audit.out
    assert site.sql("SELECT count(*) FROM warm.market_bars") == [(20,)]
