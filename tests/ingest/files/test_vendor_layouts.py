"""Statements, indicators, news and weekly bars as libraries save them, with invented values: what `load` stores."""

import json
import re
import shlex
from datetime import UTC, date, datetime

import pytest

from tests.ingest.files.parsing import read
from tests.support.setups.few_datasets import FewDatasets
from tiering.context import reuse_stores
from tiering.errors import SchemaMismatch
from tiering.ingest.files.api import validate_file
from tiering.ingest.files.plan.columns import ColumnOptions, match_columns
from tiering.ingest.files.plan.times import ZONED
from tiering.ingest.files.plan.values import Notation
from tiering.ingest.files.reading import LoadTarget

STATEMENTS = "financial_statements"
INDICATORS = "technical_indicators"
TABLES = ("index_bars", STATEMENTS, INDICATORS)
TUSHARE = "ts_code,trade_date,close,open,high,low,vol,amount\n"
WEEKLY_INDEX = TUSHARE + "000001.SH,20240105,3000,3010,3050,2990,50000000000.0,600000000000.0\n"
FIGURES = "SELECT symbol, report_period, report_type, revenue, net_income, raw FROM hot.financial_statements ORDER BY 2"
PUBLISHED_AT = datetime(2024, 3, 4, 1, 30, tzinfo=UTC)
ARTICLE = {"title": "涨", "pubDate": "2024-03-04T01:30:00Z", "provider": {"displayName": "Wire"}, "thumbnail": None}


class Loader(FewDatasets):
    def attempt(self, text, dataset, *options):
        (self.directory / "ACME_1.txt").write_text(text, encoding="utf-8")
        return self.tiering("load", "ACME_1.txt", "--dataset", dataset, *options)

    def load(self, text, dataset, *options, answers=()):
        """Load a file at once, or with the command that its refusal prints."""
        ran = self.attempt(text, dataset, *options)
        if ran.code:
            printed = re.search("`tiering (load .*?)`", ran.err)
            assert printed, ran.err
            command = re.sub("<(.*?)>", lambda blank: dict(answers)[blank[1]], printed[1])
            self.ok(*shlex.split(command))

    def articles(self):
        with self.mongo() as database:
            return list(database.news.find({}, {"_id": 0}))


@pytest.fixture(scope="module")
def installation(module_settings, tmp_path_factory):
    return Loader.on(module_settings, tmp_path_factory.mktemp("site"), *TABLES, "news")


@pytest.fixture
def site(installation):
    for table in TABLES:
        installation.sql(f"DELETE FROM hot.{table}")
    with installation.mongo() as database:
        database.news.delete_many({})
    with reuse_stores():
        yield installation


@pytest.fixture
def bars(tmp_path):
    def read_text(text, constants, **options):
        (tmp_path / "bars").write_text(text, encoding="utf-8")
        return read(tmp_path / "bars", *constants.split(), **options)

    return read_text


@pytest.mark.parametrize(
    ("text", "constants"),
    [
        (WEEKLY_INDEX, "timeframe=1w"),
        (WEEKLY_INDEX, "timeframe=1mo"),
        (TUSHARE + "600999.SH,20240105,5,5,6,4,1000,20000\n", "timeframe=1w"),
        (TUSHARE + "SPX,20240105,4000,4000,4001,3999,1000,\n", "timeframe=1d"),
        ("时间,收盘,总手,金额\n2024-01-05,5,1000,20000\n", "timeframe=1d symbol=600999"),
        ("Date,Close,Adj Close,Volume\n2024-01-05,3000,3000,300\n", "timeframe=1d symbol=000001.SS market=CN"),
    ],
    ids=["weekly", "monthly", "adjusted", "foreign index", "East Money", "Yahoo's index"],
)
def test_a_convention_is_not_applied_beyond_its_bars(bars, text, constants):
    with pytest.raises(SchemaMismatch, match="differ by frequency or instrument"):
        bars(text, constants)


@pytest.mark.parametrize("level", [3000, 1200])
def test_a_daily_index_is_in_lots_even_if_its_level_fits_other_units(bars, level):
    (row,) = bars(TUSHARE + f"000001.SH,20240105,{level},{level},{level + 9},{level - 9},1000,1200\n", "timeframe=1d")
    assert (row["volume"], row["amount"]) == (100_000, 1_200_000)


def test_the_local_times_of_a_vendor_need_a_zone(bars):
    with pytest.raises(SchemaMismatch, match="--zone America/New_York"):
        bars("Datetime,Close\n2024-03-04 09:30,1\n", "symbol=A market=US timeframe=1m source=x")


@pytest.mark.parametrize(("name", "market"), [("ts", "US"), ("Gmt time", "FX"), ("Datetime", "CRYPTO")])
def test_times_that_are_in_utc_need_no_zone(bars, name, market):
    (row,) = bars(f"{name},Close\n2024-03-04 01:30,1\n", f"symbol=A market={market} timeframe=1m source=x")
    assert row["ts"] == PUBLISHED_AT


@pytest.mark.parametrize(
    ("text", "pg_type", "zone"),
    [
        ("2024-03-04", ZONED, ""),
        ("2024-03-04 00:00:00", ZONED, ""),
        ("1709515800", ZONED, ""),
        ("2024-03-04 01:30", "timestamp without time zone", ""),
        ("2024-03-04 01:30", ZONED, "UTC"),
    ],
)
def test_no_zone_is_asked_for_where_it_is_known_or_does_not_matter(tmp_path, text, pg_type, zone):
    (tmp_path / "a.csv").write_text(f"Datetime,symbol\n{text},A\n")
    target = LoadTarget("events", "ts", (("ts", pg_type, True), ("symbol", "text", True)), zone=zone)
    (table,) = validate_file(tmp_path / "a.csv", target, ColumnOptions({}), Notation())
    assert table.summary.rows == 1


@pytest.mark.parametrize("ignored", ["*", "bid,ask"])
def test_ignore_takes_several_columns(bars, ignored):
    (row,) = bars(
        "date,close,bid,ask\n2024-03-04,2,1,3\n", "symbol=A market=US timeframe=1d source=x", ignored=[ignored]
    )
    assert row["close"] == 2


def test_a_placeholder_is_not_stored(bars):
    with pytest.raises(SchemaMismatch, match="missing column: symbol"):
        bars("date,close\n2024-03-04,2\n", "symbol=<symbol> market=US timeframe=1d source=x")


def test_no_constant_is_suggested_for_an_id():
    with pytest.raises(SchemaMismatch, match="add the column to the file"):
        match_columns(["actor"], [("event_id", "uuid", True), ("actor", "text", True)], ColumnOptions({}), "f", "log")


@pytest.mark.slow
def test_weekly_index_bars_keep_their_size(site):
    site.load(WEEKLY_INDEX, "index_bars", "--set", "timeframe=1w")
    assert site.sql("SELECT volume, amount FROM hot.index_bars") == [(50_000_000_000, 600_000_000_000)]


@pytest.mark.slow
def test_statements_of_yfinance_do_not_conflict(site):
    periods = ",2024-09-30,2023-09-30\n"
    site.load(periods + "Tax Effect Of Unusual Items,0.0,\nNet Income,-7.0,6.0\nTotal Revenue,90.0,80.0\n", STATEMENTS)
    assert site.sql(FIGURES) == [
        ("ACME", date(2023, 9, 30), "annual", 80, 6, {}),
        ("ACME", date(2024, 9, 30), "annual", 90, -7, {"Tax Effect Of Unusual Items": "0.0"}),
    ]
    site.load(periods + "Ordinary Shares Number,5.0,5.0\nTotal Assets,300.0,200.0\n", STATEMENTS)
    assert site.sql("SELECT sum(revenue), sum(total_assets) FROM hot.financial_statements") == [(170, 500)]


@pytest.mark.slow
@pytest.mark.parametrize("dates", ["", 'Period Ending,"Dec 28, 2024","Sep 30, 2024","Sep 30, 2023"\n'])
def test_a_statement_from_a_web_page_needs_its_unit(site, dates):
    text = f'Fiscal Year,TTM,FY 2024,FY 2023\n{dates}Revenue,"9,900","9,100","8,200"\nEPS,1.30,1.20,1.10\n'
    site.load(text, STATEMENTS, answers={"multiplier": "1000000", "MM-DD": "09-30"})
    assert site.sql(FIGURES) == [
        ("ACME", date(2023, 9, 30), "annual", 8_200_000_000, None, {"EPS": "1.10"}),
        ("ACME", date(2024, 9, 30), "annual", 9_100_000_000, None, {"EPS": "1.20"}),
    ]


@pytest.mark.slow
def test_the_abstract_of_akshare_repeats_its_items(site):
    items = "0,常用,营业总收入,9.0,4.0\n1,常用,股东权益合计(净资产),7.0,6.0\n2,常用,经营现金流量净额,2.0,1.0\n"
    site.load(f",选项,指标,20240630,20240331\n{items}3,成长,营业总收入,9.0,4.0\n", STATEMENTS)
    stored = site.sql("SELECT report_type, revenue, total_equity FROM hot.financial_statements ORDER BY ts")
    assert stored == [("quarterly", 4, 6), ("quarterly", 9, 7)]


@pytest.mark.slow
def test_tushare_has_an_updated_statement_twice(site):
    header = ",ts_code,ann_date,end_date,report_type,revenue,n_income,update_flag\n"
    rows = ["20240328,20231231,1,90.0,7.0,1", "20240328,20231231,1,90.0,,0", "20230328,20221231,1,80.0,6.0,0"]
    site.load(header + "".join(f"{n},600999.SH,{row}\n" for n, row in enumerate(rows)), STATEMENTS)
    assert site.sql(FIGURES) == [
        ("600999", date(2022, 12, 31), "1", 80, 6, {"update_flag": "0"}),
        ("600999", date(2023, 12, 31), "1", 90, 7, {"update_flag": "1"}),
    ]
    assert site.sql("SELECT max(ts) FROM hot.financial_statements") == [(datetime(2024, 3, 28, tzinfo=UTC),)]


@pytest.mark.slow
def test_each_indicator_of_a_line_is_a_row_of_its_own(site):
    text = "Date,Close,RSI,MACD,Trend\n2024-03-04,10,{},nan,up\n2024-03-05,11,60,{},up\n"
    select = (
        "SELECT indicator, extract(day FROM ts AT TIME ZONE 'UTC'), value FROM hot.technical_indicators ORDER BY 1, 2"
    )
    site.load(text.format("", -0.5), INDICATORS)
    assert site.sql(select) == [("MACD", 5, -0.5), ("RSI", 5, 60)]
    changed = (text.format(50, 0.25), INDICATORS, "--set", "symbol=ACME", "--set", "timeframe=1d")
    assert "1 bad row: line 3: conflicts" in site.attempt(*changed).err
    site.load(*changed, "--on-conflict", "replace")
    assert site.sql(select) == [("MACD", 5, 0.25), ("RSI", 4, 50), ("RSI", 5, 60)]


NEWS = {
    "stock_news_em": (
        ",关键词,新闻标题,发布时间,文章来源\n0,000002,涨,2024-03-04 09:30:00,Wire\n",
        {"symbol": "000002", "source": "Wire"},
    ),
    "stock_info_global_cls": ("标题,内容,发布日期,发布时间\n涨,文,2024-03-04,09:30:00\n", {"content": "文"}),
    "AKShare as JSON": (json.dumps([{"标题": "涨", "发布时间": "2024-03-04 09:30:00"}]), {}),
    "Tushare": ("datetime,title,channels\n2024-03-04 09:30:00,涨,A\n", {"raw": {"channels": "A"}}),
    "flat yfinance": (
        json.dumps([{"uuid": "a", "title": "涨", "publisher": "Wire", "providerPublishTime": 1709515800}]),
        {"source": "Wire", "raw": {"uuid": "a"}},
    ),
    "nested yfinance": (
        json.dumps([{"id": "a", "content": ARTICLE}]),
        {"source": "Wire", "raw": {"id": "a", "article": json.dumps(ARTICLE, ensure_ascii=False)}},
    ),
    "nested yfinance as CSV": (
        f',id,content\n0,a,"{ARTICLE}"\n',
        {"source": "Wire", "raw": {"id": "a", "article": str(ARTICLE)}},
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("layout", NEWS)
def test_news_in_each_vendors_layout_is_loaded(site, layout):
    text, fields = NEWS[layout]
    site.load(text, "news")
    assert site.articles() == [{"publish_time": PUBLISHED_AT, "title": "涨", **fields}]


@pytest.mark.slow
def test_mapped_beijing_times_are_not_taken_as_utc(site):
    site.load("title,发布时间\n涨,2024-03-04 09:30:00\n", "news", "--map", "发布时间=publish_time")
    assert site.articles() == [{"publish_time": PUBLISHED_AT, "title": "涨"}]
