"""`tiering load` with realistic files and a real PostgreSQL."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.support.commands import Install, Run, document
from tests.support.difficult import TEXTS, acting, covers, squeezed
from tiering.model.text import lines

SAMPLES = Path(__file__).parents[1] / "ingest" / "files" / "samples"
CN = ("--set", "market=CN", "--set", "timeframe=1d")


@pytest.fixture(autouse=True)
def bars(install: Install) -> None:
    install("market_bars")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    made = tmp_path / "中文 bars"
    made.mkdir()
    for name in ("600999_akshare.csv", "history_k_data.csv", "own.xlsx", "2024-01-05.csv.gz"):
        shutil.copy(SAMPLES / name, made / name)
    return made


def rows_of(run: Run) -> list[list[Any]]:
    text = "SELECT source, symbol, ts, close, volume FROM market_bars ORDER BY source, ts"
    return list(document(run("query", text, "--json"))["rows"])


@pytest.mark.slow
def test_files_of_several_sources_at_once(run: Run, folder: Path) -> None:
    polygon = folder / "2024-01-05.csv.gz"
    chinese = [str(folder / name) for name in ("600999_akshare.csv", "history*.csv")]
    loaded = document(run("load", *chinese, *CN, "--json"))
    assert (loaded["dataset"], loaded["rows"], loaded["inserted"]) == ("market_bars", 11, 11)
    assert [one["inserted"] for one in loaded["files"]] == [5, 6]
    assert run("load", str(polygon), "--set", "market=US", "--set", "timeframe=1d").returncode == 0
    rows = rows_of(run)
    assert {(row[0], row[1]) for row in rows} == {("akshare", "600999"), ("baostock", "600999"), ("polygon", "ACME")}
    assert [row[2:] for row in rows if row[0] == "akshare"][0] == ["2024-01-02T00:00:00Z", "10.32000000", 1234500]
    again = document(run("load", *chinese, *CN, "--json"))
    assert (again["inserted"], again["unchanged"]) == (0, 11)
    other = folder / "own.csv"
    other.write_text("symbol,market,timeframe,ts,close,source\n600999,CN,1d,2024-01-02,1,akshare\n")
    done = run("load", str(polygon), str(other), "--set", "market=US", "--set", "timeframe=1d")
    assert (done.returncode, "duplicate columns: market, timeframe" in done.stderr) == (1, True)
    done = run("load", *chinese[:1], str(other), *CN, "--ignore", "market", "--ignore", "timeframe")
    assert done.returncode == 2  # the first has no such column
    other.write_text(f"{other.read_text()}A,US,1d,2024-01-05,1,x\n")
    (folder / "new.csv").write_text("symbol,market,timeframe,ts,close,source\nNEW,US,1d,2024-01-05,1,x\n")
    done = run("load", str(folder / "new.csv"), str(other))
    assert (done.returncode, "line 2: conflicts with a row in the hot tier" in done.stderr) == (1, True)
    assert "1 of 2 files were loaded before this one" in done.stderr
    assert {row[1] for row in rows_of(run)} == {"600999", "ACME", "NEW"}


def test_a_folder_with_one_bad_file_loads_nothing(run: Run, folder: Path) -> None:
    (folder / "bad.csv").write_text("symbol,market,timeframe,ts,source\nA,US,1d,01/02/2024,x\n")
    (folder / "notes.docx").write_text("no table")
    done = run("load", str(folder), *CN)
    assert done.returncode == 1
    assert "skipped because of their file extension: notes.docx" in done.stderr
    assert "bad.csv" in done.stderr
    assert rows_of(run) == []


@pytest.mark.slow
def test_ambiguous_input_is_rejected_naming_the_option(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "bars.csv"
    file.write_text("symbol,market,timeframe,ts,close,source\nA,US,1d,01/02/2024,1,x\n")
    done = run("load", str(file))
    assert done.returncode == 1
    assert "01/02/2024 could be 2024-02-01 (day/month/year) or 2024-01-02 (month/day/year)" in done.stderr
    assert "--date-order dmy" in done.stderr
    assert run("load", str(file), "--date-order", "mdy").returncode == 0
    assert [row[2] for row in rows_of(run)] == ["2024-01-02T00:00:00Z"]
    for wrong in (("--zone", "CST"), ("--zone", "Asia/Beijing"), ("--date-order", "us"), ("--source-kind", "mine")):
        assert run("load", str(file), *wrong).returncode == 2, wrong


def test_dry_run_shows_the_column_mapping_and_writes_nothing(run: Run, folder: Path) -> None:
    shown = document(run("load", str(folder / "600999_akshare.csv"), *CN, "--dry-run", "--json"))
    (file,) = shown["files"]
    columns = {one["column"]: (one["from"], one["read_as"]) for one in file["columns"]}
    assert columns["ts"][0] == "日期"
    assert columns["volume"] == ("成交量", "multiplied by 100, inferred from the prices")
    assert columns["market"] == ("--set", "CN")
    assert file["first_rows"][0]["volume"] == "1234500"
    assert "振幅" in file["left_out"]
    assert rows_of(run) == []


@pytest.mark.slow
def test_rows_that_will_fail_a_checkpoint_are_reported(run: Run) -> None:
    done = run("load", str(SAMPLES / "qfq.csv"))
    assert done.returncode == 0
    assert "6 rows break the rule «open, high, low and close are above zero and finite» (lines 2, 4, 6" in done.stderr


@pytest.mark.slow
@covers("tiering/cli/output.py:note", "tiering/cli/output.py:print_error")
def test_control_characters_in_headers_are_escaped(run: Run, tmp_path: Path) -> None:
    for number, text in enumerate(TEXTS.values()):
        name = text.replace('"', "'")[:80].strip() or "x"
        file = tmp_path / f"{number}.csv"
        head = f'"{name}",symbol,market,timeframe,ts,source\n'
        file.write_text(f"{head}1,A,US,1d,2024-01-05,x\n", encoding="utf-8", newline="")
        refused = run("load", str(file))
        shown = run("load", str(file), "--ignore", name, "--dry-run")
        for printed in (refused.stderr, shown.stderr + shown.stdout):
            assert not acting(printed), text
            assert squeezed(lines(name)) in squeezed(printed), text
