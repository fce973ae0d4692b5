"""What `tiering query` shows and writes is the result: every digit, in the format that the file's name says."""

import csv
import gzip
import io
import json
import os
import subprocess
import sys
import zipfile
from datetime import date, datetime

import pytest
from pyarrow import parquet
from python_calamine import CalamineWorkbook

from tests.support.difficult import TEXTS
from tests.support.setups.few_datasets import FewDatasets

ACME = "SELECT 'ACME' AS symbol, 10.5 AS close"
DUCKDB = ("query", "--engine", "duckdb")
FORMULAS = ["=1+1", "+86 10", "-2+3", "@SUM(A1)", "\t=1", "\r=1", "  =1", "\uff1d1"]
HARMLESS = ["a=1", "-1.5", "'=1", "贵州茅台", ""]


@pytest.fixture
def site(fresh_settings, tmp_path):
    return FewDatasets.on(fresh_settings, tmp_path, "market_bars", "index_bars", "technical_indicators")


def as_process(site, *words, **environment):
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("TIERING_")}
    command = [sys.executable, "-m", "tiering.cli", *words]
    return subprocess.run(command, cwd=site.directory, env=inherited | environment, capture_output=True, check=True)


def select_texts(texts):
    listed = ", ".join(f"decode(unhex('{text.encode().hex()}'))" for text in texts)
    return f"SELECT unnest([{listed}]) AS text"


def cells_of(path):
    return CalamineWorkbook.from_path(str(path)).get_sheet_by_index(0, load_merged_cells=False).to_python()


def read_csv(content, delimiter=","):
    return list(csv.reader(io.StringIO(content.decode(), newline=""), delimiter=delimiter))


@pytest.mark.slow
def test_a_table_keeps_small_floats_seconds_and_times_without_a_zone(site):
    (site.directory / "tiny.csv").write_text(
        "datetime,open,high,low,close,volume\n2024-03-04 01:31:15,0.00001231,0.00001239,0.00001228,0.00001234,5000\n"
        "2024-03-04 01:31:30,0.00001234,0.00001259,0.00001230,0.00001250,6000\n"
    )
    site.ok(
        "load",
        "tiny.csv",
        *["--set", "symbol=TINY", "--set", "market=CRYPTO", "--set", "timeframe=15s", "--set", "source=mine"],
    )
    columns = "ts, avg(close)::float8, ts AT TIME ZONE 'Asia/Shanghai'"
    statement = f"SELECT {columns} FROM market_bars WHERE symbol='TINY' GROUP BY ts"
    shown = as_process(site, "query", f"{statement} ORDER BY ts", TZ="Asia/Shanghai").stdout.decode()
    assert [" ".join(line.split()) for line in shown.splitlines()[-2:]] == [
        "2024-03-04 01:31:15Z 0.00001234 2024-03-04 09:31:15",
        "2024-03-04 01:31:30Z 0.0000125 2024-03-04 09:31:30",
    ]
    for expression, text in {
        "0.00000012::decimal(18, 8)": "0.00000012",
        "0::decimal(18, 8)": "0.00000000",
        "0.1::float": "0.1",
        "1e300::float8": "1e+300",
        "interval '1 month 2 days' - interval '90.5 seconds'": "1 mon 2 days -00:01:30.5",
        "'infinity'::timestamptz": "infinity",
        "date '12000-01-02'": "12000-01-02",
        "[timestamp '2024-01-05 01:02:03', '-infinity']": '["2024-01-05T01:02:03", "-infinity"]',
    }.items():
        assert site.ok(*DUCKDB, f"SELECT {expression} AS v").out.splitlines()[-1].strip() == text
        site.ok(*DUCKDB, f"SELECT {expression} AS v", "--json")


def test_a_file_has_the_format_that_its_name_says(site):
    def written(name):
        site.ok("query", ACME, "--out", name)
        return (site.directory / name).read_bytes()

    assert zipfile.is_zipfile(io.BytesIO(written("bars.xlsx")))
    assert cells_of(site.directory / "bars.xlsx") == [["symbol", "close"], ["ACME", 10.5]]
    assert gzip.decompress(written("bars.csv.gz")) == written("bars") == b'"symbol","close"\n"ACME",10.5\n'
    assert read_csv(written("bars.TSV"), "\t") == [["symbol", "close"], ["ACME", "10.5"]]
    assert json.loads(written("bars.json")) == [{"symbol": "ACME", "close": "10.5"}]
    assert gzip.decompress(written("bars.JsonL.GZ")) == b'{"symbol": "ACME", "close": "10.5"}\n'
    assert parquet.read_table(io.BytesIO(written("bars.parquet"))).num_rows == 1
    for name in ("bars.xls", "bars.xlsx.gz"):
        ran = site.tiering("query", "SELECT error('the query ran')", "--out", name)
        assert (ran.code, ".jsonl, .parquet or .xlsx" in ran.err) == (2, True), ran.err
        assert not (site.directory / name).exists()


@pytest.mark.slow
def test_json_files_of_any_length_are_valid(site):
    for count in (0, 20_001):
        expected = [{"n": n} for n in range(count)]
        for name in ("n.json", "n.jsonl"):
            site.ok(*DUCKDB, f"SELECT range AS n FROM range({count}) ORDER BY n", "--out", name)
        assert json.loads((site.directory / "n.json").read_text()) == expected
        assert list(map(json.loads, (site.directory / "n.jsonl").read_text().splitlines())) == expected
    assert "Rename" in site.tiering("query", "SELECT 1 AS a, 2 AS a", "--out", "n.json").err


@pytest.mark.slow
def test_csv_guards_formulas_and_says_so(site):
    site.sql(
        """ALTER TABLE hot.technical_indicators ADD notional numeric;
           INSERT INTO hot.technical_indicators VALUES ('A', 'a', '1d', '2024-06-11Z', -1, NULL, '-Infinity')"""
    )
    texts = ", ".join(f"$${text}$$" for text in FORMULAS + HARMLESS)
    statement = f'SELECT unnest(ARRAY[{texts}]) AS "=name", value, notional FROM technical_indicators'
    ran = site.ok("query", statement, "--out", "a.csv", "--json")
    assert ran.json["guarded_cells"] == len(FORMULAS) + 1
    assert f"{len(FORMULAS) + 1} cells" in ran.err
    header, *rows = read_csv((site.directory / "a.csv").read_bytes())
    assert header == ["'=name", "value", "notional"]
    assert sorted(rows) == sorted([text, "-1", "-Infinity"] for text in [*(f"'{one}" for one in FORMULAS), *HARMLESS])

    ran = site.ok("query", "SELECT '=1' AS \"@a\", -1.5 AS b, '茅台' AS c", "--out", "a.csv", "--raw", "--json")
    assert (site.directory / "a.csv").read_text(encoding="utf-8") == '"@a","b","c"\n"=1",-1.5,"茅台"\n'
    assert (ran.json["guarded_cells"], ran.err) == (0, "")


@pytest.mark.slow
def test_csv_goes_to_stdout_with_a_byte_order_mark(site):
    done = as_process(site, "query", "SELECT '=茅台' AS a", "--out", "-", "--bom")
    assert done.stdout == '"a"\n"\'=茅台"\n'.encode("utf-8-sig")
    assert b"1 cell " in done.stderr


@pytest.mark.slow
def test_a_workbook_keeps_every_character_and_digit(site):
    path = site.directory / "a.xlsx"
    texts = [*TEXTS.values(), *FORMULAS, "000001", "_x0041_", "a\x00\x01\r\nb", " <&> ", "\uffff"]
    texts = [text for text in texts if len(text) < 16_000]
    site.ok(*DUCKDB, select_texts(texts), "--out", path)
    assert [cell for (cell,) in cells_of(path)[1:]] == texts
    assert b"<f>" not in zipfile.ZipFile(path).read("xl/worksheets/sheet1.xml")

    expected = {
        "123456789012345": 123456789012345,
        "9007199254740993": "9007199254740993",
        "0.00001234::decimal(18, 8)": 0.00001234,
        "1234567890.12345678": "1234567890.12345678",
        "0.1::double + 0.2": 0.1 + 0.2,
        "'nan'::double": "nan",
        "false": False,
        "date '2024-03-04'": date(2024, 3, 4),
        "date '1899-12-31'": "1899-12-31",
        "timestamptz '2024-03-04 09:31:15.25+08'": datetime.fromisoformat("2024-03-04 01:31:15.25"),
        "timestamp '2024-03-04 09:31:15'": datetime.fromisoformat("2024-03-04 09:31:15"),
        "timestamptz '2024-03-04 01:31:15.000001Z'": "2024-03-04 01:31:15.000001Z",
        "interval 1 day": "1 day",
    }
    site.ok(*DUCKDB, f"SELECT {', '.join([*expected] * 3)}", "--out", path)
    assert cells_of(path)[1] == [*expected.values()] * 3

    before = path.read_bytes()
    for statement, limit in (("FROM range(1048576)", "1,048,575"), ("SELECT repeat('😀', 16384)", "32,767")):
        ran = site.tiering(*DUCKDB, statement, "--out", path)
        assert (ran.code, limit in ran.err) == (2, True), ran.err
    assert path.read_bytes() == before
    assert not list(site.directory.glob(".a.xlsx*"))


@pytest.mark.slow
def test_repeated_column_names_are_kept(site):
    statement = 'SELECT a.close, b.close, a.volume AS "Close" FROM market_bars a JOIN market_bars b USING (ts)'
    assert site.ok("query", statement, "--json").json["columns"] == ["close", "close", "Close"]
    assert read_csv(as_process(site, "query", statement, "--out", "-").stdout) == [["close", "close", "Close"]]
