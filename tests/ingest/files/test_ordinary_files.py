"""Files in the shapes that exchanges, vendors and spreadsheets write, with invented values: what `load` stores."""

import json
import re
import shlex
from datetime import UTC, datetime
from decimal import Decimal

import pytest

from tests.ingest.files.parsing import write_workbook
from tests.support.setups.few_datasets import FewDatasets
from tests.support.setups.installation import days_ago
from tiering.context import reuse_stores

EVENTS = """  events: {class: news_data, hot: mongodb, warm: mongodb, time_column: at, key: [at, _id], unit: 1d,
    time_format: epoch_millis, fields: {likes: {path: counts.likes, type: long}, seen: bool}}
"""


class Loader(FewDatasets):
    def write(self, *lines):
        (self.directory / "file").write_text("\n".join(lines) + "\n", encoding="utf-8")

    def refusal(self, options):
        ran = self.tiering("load", "file", *shlex.split(options))
        assert ran.code in (1, 2), ran.out
        return " ".join(ran.err.split())

    def counts(self, options):
        loaded = self.ok("load", "file", *shlex.split(options), "--json").json
        return {name: n for name in ("inserted", "unchanged", "skipped", "replaced", "late") if (n := loaded[name])}

    def stored(self, select, options):
        self.sql("DELETE FROM hot.index_bars")
        self.counts(options)
        return self.sql(f"SELECT {select} FROM hot.index_bars ORDER BY ts")


def bars(constants):
    return "--dataset index_bars --set source=x " + "".join(f"--set {pair} " for pair in constants.split())


def utc(*parts):
    return datetime(*parts, tzinfo=UTC)


@pytest.fixture(scope="module")
def installation(module_settings, tmp_path_factory):
    site = Loader.configured(module_settings, tmp_path_factory.mktemp("site"), "index_bars", "news")
    site.edit_policy("\ndatasets:\n", f"\ndatasets:\n{EVENTS}")
    site.ok("install")
    return site


@pytest.fixture
def site(installation):
    with reuse_stores():
        yield installation


def test_units_in_the_headers_of_ordinary_files_are_applied_or_asked_for(site):
    names = {"日期Date": "ts", "最高High": "high", "最低Low": "low", "收盘Close": "close"}
    names |= {"成交量（万手）Volume(M Shares)": "volume", "成交金额（亿元）Turnover": "amount"}
    write_workbook(site.directory / "file", {"perf": [",".join(names), "20240304,3510,3490,3500,25.5,3.57"]})
    index = bars("symbol=000300.SH market=CN timeframe=1d")
    maps = " ".join(f"--map '{name}={column}'" for name, column in names.items())
    assert site.stored("volume, amount", index + maps) == [(25_500_000, 357_000_000)]
    site.write("日期,收盘,成交额(百万元)(RMB mn)", "2024-03-04,3500,25.5")
    assert site.stored("amount", index) == [(25_500_000,)]

    header = "SYMBOL, SERIES, DATE1, OPEN_PRICE, HIGH_PRICE, LOW_PRICE, CLOSE_PRICE, TTL_TRD_QNTY, TURNOVER"
    row = "ACME, EQ, 04-Mar-2024, 49.50, 51.00, 49.00, 50.50, 10000, 5.00"
    india = bars("market=IN timeframe=1d") + "--map DATE1=ts --map TTL_TRD_QNTY=volume "
    site.write(f"{header}_LACS", row)
    assert site.stored("volume, amount", india + "--map TURNOVER_LACS=amount") == [(10_000, 500_000)]
    site.write(header, row)
    refusal = site.refusal(india + "--map TURNOVER=amount")
    assert "1/100,000 of the price, so the amount is probably in lakhs" in refusal
    options = re.findall(r"--map '.*?'", refusal)
    assert [site.stored("amount", india + option) for option in options] == [[(500_000,)], [(5,)]]


@pytest.mark.slow
def test_ordinary_file_layouts_load_with_the_suggested_options(site):
    daily = bars("symbol=A market=US timeframe=1d")
    site.write("Date,Close", "230201,10")
    assert "--date-order" in site.refusal(daily)
    assert site.stored("ts, close", daily + "--date-order ymd") == [(utc(2023, 2, 1), 10)]
    site.write("<TICKER>;<PER>;<DATE>;<TIME>;<CLOSE>", "ACME;60;230201;100000;10.5000000")
    options = "--date-order ymd --time-format hhmmss --zone +03:00"
    assert site.stored("ts", bars("market=RU") + options) == [(utc(2023, 2, 1, 7),)]

    site.write('{"Meta Data":{},"Time Series (Daily)":{"2024-03-04":{"4. close":"10"}}}')
    assert site.stored("ts, close", daily) == [(utc(2024, 3, 4), 10)]
    series = {"Time Series (5min)": {"2024-03-04 09:35:00": {"4. close": "10"}}}
    site.write(json.dumps({"Meta Data": {"2. Symbol": "ACME", "6. Time Zone": "US/Eastern"}} | series, indent=4))
    assert site.stored("symbol, ts", bars("market=US timeframe=5m")) == [("ACME", utc(2024, 3, 4, 14, 35))]

    side = [",,,,,,Up,1.5%,25,51.5%", ",,,,,Mean,0.002,-1.3%,23,46.6%", ",,,,,,,0,0,"]
    row = '2024年3月4日,"2,850.5","2,870.0","2,880.0","2,840.0",,Bin,Count,,'
    site.write(*side, "日期,收盘,开盘,高,低,,,,,", row)
    assert site.stored("ts, close", daily) == [(utc(2024, 3, 4), Decimal("2850.5"))]
    site.write(*side, "Tag,Schluss,Beginn,Hoch,Tief,,,,,", row)
    assert "--skip-rows" in site.refusal(daily)
    assert site.stored("low", daily + "--skip-rows 3 --header date,close,open,high,low,-,-,-,-,-") == [(2840,)]

    sheets = {"One": ["日期,A", "2024-03-04,10"], "Empty": [], "No 2": ["", "", "1,2", "日期,B", "2024-03-04,20"]}
    write_workbook(site.directory / "file", sheets)
    assert "--sheet One or --sheet 'No 2'" in site.refusal(daily + "--map A=close")
    assert "Use one of One, Empty, No 2" in site.refusal(daily + "--sheet Two")
    assert "empty" in site.refusal(daily + "--sheet Empty")
    assert site.stored("close", daily + "--map A=close --sheet One") == [(10,)]
    assert site.stored("close", daily + "--sheet 'No 2' --skip-rows 3 --header date,close") == [(20,)]


def test_text_into_a_collection(site):
    site.write("publish_time,symbol,title", *["2024-03-04 09:30,000001,Up"] * 2)
    assert site.ok("load", "file", "--dataset", "news", "--dry-run", "--json").json["would_load"]["inserted"] == 1
    assert site.counts("--dataset news") == {"inserted": 1, "unchanged": 1}
    site.write("title,symbol,publish_time,", "Up, 000001,2024-03-04T09:30Z,")
    assert site.counts("--dataset news") == {"unchanged": 1}
    site.write("Headlines,Time,Description", 'Down," 7:51  PM ET Fri,  5 July 2024","""Sell"", he said"', ",,")
    assert re.search("missing column: publish_time.*--map", site.refusal("--dataset news"))
    site.counts("--dataset news --map Time=publish_time --map Headlines=title")
    with site.mongo() as database:
        assert list(database.news.find({}, {"_id": 0}).sort("publish_time")) == [
            {"publish_time": utc(2024, 3, 4, 9, 30), "symbol": "000001", "title": "Up"},
            {"publish_time": utc(2024, 7, 5, 23, 51), "title": "Down", "Description": '"Sell", he said'},
        ]


@pytest.mark.slow
def test_documents_are_typed_and_compared_with_every_tier(site):
    header = "_id,at,counts.likes,seen"
    old = days_ago(400)
    new = days_ago(0)
    site.write(header, f"a,{old},1,true", f"b,{new},2,perhaps")
    assert "line 3: seen 'perhaps'" in site.refusal("--dataset events")
    site.write(header, f"a,{old},1,true", f"a,{new},2,")
    assert "line 3: the line has the same _id" in site.refusal("--dataset events")
    site.write(f"{header},counts", f"a,{old},1,true,x", f"ObjectId({'ab' * 12}),{new},2,,x")
    assert "--ignore" in site.refusal("--dataset events")
    assert site.counts("--dataset events --ignore counts") == {"inserted": 2}
    with site.mongo() as database:
        expected = {"_id": "a", "at": old.timestamp() * 1000, "counts": {"likes": 1}, "seen": True}
        assert database.events.find_one("a") == expected
        assert database.events.count_documents({"_id": {"$type": "objectId"}}) == 1
    site.move("events", "hot-to-warm", "warm-to-cold")
    assert site.counts("--dataset events --ignore counts") == {"unchanged": 2}
    site.write(header, f"a,{old},7,true")
    assert "--on-conflict" in site.refusal("--dataset events")
    assert site.counts("--dataset events --on-conflict skip") == {"skipped": 1}
    assert site.counts("--dataset events --on-conflict replace") == {"replaced": 1, "late": 1}
    assert site.ok("query", "SELECT likes FROM events ORDER BY 1", "--json").json["rows"] == [[2], [7]]
