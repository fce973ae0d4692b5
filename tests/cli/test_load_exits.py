"""A load that is refused or interrupted in the middle of a file ends with its exit code, in a real process."""

from __future__ import annotations

import gzip
import signal
import subprocess
import sys

import psycopg2
import pytest

from tests.support.setups.few_datasets import FewDatasets
from tests.support.wait import wait_until
from tiering.ingest.files.text import BLOCK_BYTES

HEADER = b"symbol,market,timeframe,ts,close,source\n"
PADDING = b"x" * 1_000
ROWS = BLOCK_BYTES // 800


@pytest.fixture
def installation(fresh_settings, tmp_path):
    return FewDatasets.on(fresh_settings, tmp_path, "market_bars")


def rows(first):
    return b"".join(b"S%d,US,1d,2024-01-05,1.5,%s\n" % (n, PADDING) for n in range(first, first + ROWS))


def start(installation, *words):
    with installation.entered():
        command = [sys.executable, "-m", "tiering.cli", "load", *words]
        return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)


def outcome(process):
    message = " ".join(process.communicate()[1].split())
    assert not any(word in message for word in ("Traceback", "Fatal", "Exception ignored")), message
    return process.returncode, message


@pytest.mark.slow
def test_endless_line_is_refused_with_the_limit(installation, tmp_path):
    (tmp_path / "bars.csv.gz").write_bytes(gzip.compress(HEADER + b"x" * 40_000_000, 1))
    code, message = outcome(start(installation, "bars.csv.gz"))
    assert (code, "line 2 is longer than the limit of 32 MB" in message) == (1, True), message


@pytest.mark.slow
def test_refusals_in_the_middle_of_a_file(installation, tmp_path):
    """A thread that Arrow leaves behind can abort the interpreter at its exit, which only a real process shows."""
    line = f"line {ROWS + 2}"
    faults = {
        f"{line}: expected 6 fields, found 2": b"A,US\n",
        f"{line}: the text is not UTF-8": b"A,US,1d,2024-01-05,1.5,\xe4\n",
        f"{line}: close 'much' is not a valid": b"A,US,1d,2024-01-05,much,x\n",
        f"{line}: a quote is not closed": b'A,US,1d,2024-01-05,1.5,"x\n',
        f"{line} is a comment": b"Source: me,,,,,\n",
        f"{line} is longer than the limit": b"x" * 34_000_000 + b"\n",
        "the file is truncated": b"",
    }
    for cause, fault in faults.items():
        packed = gzip.compress(HEADER + rows(0) + fault + rows(ROWS) * 4, 1)
        (tmp_path / "bars.csv.gz").write_bytes(packed if fault else packed[: len(packed) // 2])
        if cause.endswith(("found 2", "not a valid")):  # a refusal by Arrow's reader, and one while it is suspended
            code, message = outcome(start(installation, "bars.csv.gz"))
        else:
            ran = installation.tiering("load", "bars.csv.gz")
            code = ran.code
            message = ran.err
        assert (code, cause in message) == (1, True), message
    assert installation.sql("SELECT count(*) FROM hot.market_bars") == [(0,)]


@pytest.mark.slow
@pytest.mark.parametrize("pack", [bytes, gzip.compress], ids=["raw", "parsed"])
def test_ctrl_c_during_the_copy(installation, tmp_path, pack):
    (tmp_path / "bars").write_bytes(HEADER + b"A,US,1d,2024-01-05,1.5,x\n")
    installation.ok("load", "bars")
    (tmp_path / "bars").write_bytes(pack(HEADER + b"".join(rows(n * ROWS) for n in range(3))))
    blocker = psycopg2.connect(installation.setting("hot_pg_url"))
    try:
        with blocker.cursor() as cursor:  # the load waits at its first row, with most of the file unread
            columns = "symbol, market, timeframe, ts, source"
            statement = f"INSERT INTO hot.market_bars ({columns}) VALUES ('S0', 'US', '1d', '2024-01-05Z', %s)"
            cursor.execute(statement, [PADDING.decode()])
        process = start(installation, "bars")
        waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
        wait_until(lambda: installation.sql(waiting) or process.poll() is not None, "the load waits for the row")
        process.send_signal(signal.SIGINT)
    finally:
        blocker.close()
    code, message = outcome(process)
    assert (code, "interrupted" in message) == (130, True), message
    assert installation.sql("SELECT count(*) FROM hot.market_bars") == [(1,)]
