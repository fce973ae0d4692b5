"""Each option that a refusal of `load` suggests is taken from the printed hint, and the stored values are compared."""

import json
import re
import shlex
from datetime import UTC, date, datetime
from decimal import Decimal

import pytest
from prefect import flow

from tasks.public import load_file
from tests.suites.hints.following import printed_command
from tests.support.servers.prefect_server import as_client
from tests.support.setups.few_datasets import FewDatasets
from tiering.context import reuse_stores
from tiering.errors import SchemaMismatch
from tiering.ingest.files.text import BLOCK_BYTES

TABLES = ("market_bars", "financial_statements", "technical_indicators")
BARS = "--set symbol=XY --set market=CRYPTO --set timeframe=1m --set source=test"
NEWS = "--dataset news"
MINUTES = ("2024-03-04T10:00:00Z", "2024-03-04T10:01:00Z")
PUBLISHED_AT = datetime(2024, 3, 4, 10, tzinfo=UTC)


class Loader(FewDatasets):
    def write(self, *lines, encoding="utf-8"):
        (self.directory / "file.txt").write_bytes("".join(f"{line}\n" for line in lines).encode(encoding))

    def write_json(self, value):
        self.write(json.dumps(value))

    def load(self, options):
        return self.ok("load", "file.txt", *shlex.split(options), "--json")

    def refusal(self, options):
        result = self.tiering("load", "file.txt", *shlex.split(options))
        assert result.code != 0, result
        return result.err

    def bars(self, columns):
        return self.sql(f"SELECT {columns} FROM hot.market_bars ORDER BY ts, timeframe")

    def articles(self, *fields):
        with self.mongo() as database:
            return [tuple(map(article.get, fields)) for article in database.news.find().sort("title")]


def suggested(hint, option):
    """Return each use of an option in a hint, with its value."""
    return re.findall(rf"{option} (?:'[^']*'|[\w=*#/:+-]+)", hint.partition("HINT:")[2] or hint)


@pytest.fixture(scope="module")
def installation(module_settings, tmp_path_factory):
    return Loader.on(module_settings, tmp_path_factory.mktemp("site"), *TABLES, "news", "user_configurations")


@pytest.fixture
def site(installation):
    for table in TABLES:
        installation.sql(f"DELETE FROM hot.{table}")
    with installation.mongo() as database:
        database.news.delete_many({})
    with reuse_stores():
        yield installation


# -- formats ----------------------------------------------------------------------------------------------------


def test_news_in_json_that_is_no_export_is_loaded(site):
    site.write_json([{"title": "Acme hires", "published": "2024-03-04T10:00Z", "ticker": "ACME"}])
    site.load(NEWS)
    assert site.articles("title", "publish_time", "symbol") == [("Acme hires", PUBLISHED_AT, "ACME")]


def test_news_with_an_unknown_name_for_its_time_is_loaded_with_the_suggested_map(site):
    site.write_json([{"title": "Acme hires", "seen": "2024-03-04T10:00Z"}])
    assert suggested(site.refusal(NEWS), "--map")
    site.load(f"{NEWS} --map seen=publish_time --map title=title")
    assert site.articles("title", "publish_time") == [("Acme hires", PUBLISHED_AT)]


@pytest.mark.parametrize("mode", ["", "--dry-run"])
def test_a_file_that_is_mistaken_for_an_export_fails_and_is_loaded_as_suggested(site, mode):
    site.write_json([{"_id": "a1", "title": "Acme hires", "date": "2024-03-04T10:00Z"}])
    (option,) = suggested(site.refusal(f"{NEWS} {mode}"), "--format")
    assert site.articles("title") == []
    site.load(f"{NEWS} {option}")
    assert site.articles("_id", "title", "publish_time") == [("a1", "Acme hires", PUBLISHED_AT)]


def test_an_export_is_loaded_again_although_one_of_its_documents_is_unusable(site):
    site.write_json([{"_id": "a1", "title": "Good", "publish_time": "2024-03-04T10:00:00Z"}, {"_id": "a2"}])
    for written in (1, 0):
        assert [dataset["written"] for dataset in site.load(f"{NEWS} --format export").json["datasets"]] == [written]


def test_delimited_text_that_begins_with_a_bracket_is_loaded_as_suggested(site):
    site.write("[No],ts,close", f"1,{MINUTES[0]},10.5")
    (option,) = suggested(site.refusal(BARS), "--format")
    site.load(f"{BARS} {option} --ignore [No]")
    assert site.bars("close") == [(Decimal("10.5"),)]


def test_a_list_inside_an_object_is_loaded_as_suggested(site):
    article = {"title": "Acme hires", "time_published": "20240304T100000", "source": "Wire"}
    site.write_json({"items": "2", "feed": [article, article | {"title": "Bolt opens"}]})
    (option,) = suggested(site.refusal(NEWS), "--sheet")
    options = f"{NEWS} {option} --zone UTC"
    site.load(f"{options} {suggested(site.refusal(options), '--time-format')[0]}")
    assert site.articles("title", "publish_time") == [("Acme hires", PUBLISHED_AT), ("Bolt opens", PUBLISHED_AT)]


def test_a_single_row_with_a_list_stays_one_row(site):
    site.write_json({"title": "Acme hires", "date": "2024-03-04T10:00Z", "topics": [{"name": "jobs"}]})
    site.load(NEWS)
    assert site.articles("title") == [("Acme hires",)]


def test_a_statement_with_annual_and_quarterly_lists_is_loaded_with_the_printed_command(site):
    def report(period, revenue):
        return {"fiscalDateEnding": period, "reportedCurrency": "USD", "totalRevenue": revenue, "netIncome": "None"}

    quarters = [report("2023-12-31", "1100"), report("2023-09-30", "900")]
    site.write_json({"symbol": "ACME", "annualReports": [report("2023-12-31", "4000")], "quarterlyReports": quarters})
    site.ok(*printed_command(site.refusal("--dataset financial_statements"), "load"))
    columns = "symbol, report_type, report_period, revenue, net_income"
    assert site.sql(f"SELECT {columns} FROM hot.financial_statements ORDER BY 2, 3") == [
        ("ACME", "annual", date(2023, 12, 31), 4000, None),
        ("ACME", "quarterly", date(2023, 9, 30), 900, None),
        ("ACME", "quarterly", date(2023, 12, 31), 1100, None),
    ]


# -- nothing to load --------------------------------------------------------------------------------------------


def test_rows_without_values_in_the_chosen_columns_fail_until_others_are_chosen(site):
    site.write("ts,close,date,last", f",,{MINUTES[0]},10.5")
    assert suggested(site.refusal(BARS), "--map")
    site.load(f"{BARS} --map date=ts --map last=close --ignore ts,close")
    assert site.bars("close") == [(Decimal("10.5"),)]


def test_a_file_in_which_every_value_is_null_fails(site):
    site.write_json([{"ts": None, "close": None}] * 2)
    assert "are empty in the columns to load" in " ".join(site.refusal(BARS).split())


def test_a_header_without_rows_is_no_failure(site):
    site.write("ts,close", "No data for this day")
    assert site.load(BARS).json["rows"] == 0


@pytest.mark.slow
def test_a_flow_fails_if_it_loads_nothing_and_not_if_every_row_is_there(site, session_prefect):
    @flow
    def ingest():
        constants = {"symbol": "XY", "timeframe": "1d"}
        return load_file("file.txt", "technical_indicators", constants=constants)

    with site.entered(), as_client(session_prefect.client()):
        site.write("date,RSI", "2024-03-04,nan")
        with pytest.raises(SchemaMismatch, match="--map"):
            ingest()
        site.write("date,RSI", "2024-03-04,55")
        assert [ingest().unchanged, ingest().unchanged] == [0, 1]


# -- what earlier releases stored in another form ---------------------------------------------------------------


def write_hourly_bars(site, column="<PER>"):
    site.write(f"<TICKER>;{column};<DATE>;<TIME>;<CLOSE>", "ACME;60;20240304;100000;10.5", "ACME;60;20240304;110000;11")
    return "--set market=RU --set source=test --zone +03:00"


def test_a_period_of_sixty_minutes_is_stored_as_an_hour(site):
    options = write_hourly_bars(site)
    assert [site.load(options).json["inserted"], site.load(options).json["inserted"]] == [2, 0]
    assert site.bars("timeframe, close") == [("1h", Decimal("10.5")), ("1h", 11)]


def test_bars_that_were_stored_with_the_number_are_not_stored_twice(site):
    options = write_hourly_bars(site)
    site.load(f"{options} --ignore <PER> --set timeframe=60")
    assert site.load(options).json["unchanged"] == 2
    assert site.bars("timeframe") == [("60",), ("60",)]


def test_a_number_in_another_column_may_be_seconds_and_stays_with_a_note(site):
    assert "timeframe:" in site.load(write_hourly_bars(site, "interval")).err
    assert site.bars("timeframe") == [("60",), ("60",)]


def write_finnhub_news(site):
    related = {"A": "ACME", "B": "ACME,BOLT", "C": ""}
    time = int(PUBLISHED_AT.timestamp())
    site.write_json([{"datetime": time, "headline": title, "related": symbols} for title, symbols in related.items()])


def test_finnhubs_related_is_the_symbol_if_it_names_one(site):
    write_finnhub_news(site)
    assert [site.load(NEWS).json["inserted"], site.load(NEWS).json["unchanged"]] == [3, 3]
    assert site.articles("symbol", "raw") == [
        ("ACME", {"related": "ACME"}),
        (None, {"related": "ACME,BOLT"}),
        (None, {}),
    ]


def test_articles_that_were_stored_without_their_symbol_are_not_stored_twice(site):
    site.write_json([{"datetime": int(PUBLISHED_AT.timestamp()), "headline": "A", "related": "ACME"}])
    stored_by_0_7 = {
        "_id": "fe90ce5b6406111925bb6f08b3e7e422",
        "publish_time": PUBLISHED_AT,
        "raw": {"related": "ACME"},
        "title": "A",
    }
    with site.mongo() as database:
        database.news.insert_one(stored_by_0_7)
    assert site.load(NEWS).json["unchanged"] == 1
    assert site.articles("symbol") == [(None,)]
    site.load(f"{NEWS} --on-conflict replace")
    assert site.articles("symbol") == [("ACME",)]


def test_news_without_a_symbol_gets_a_note(site):
    site.write_json([{"datetime": int(PUBLISHED_AT.timestamp()), "headline": "A", "about": "ACME"}])
    assert suggested(site.load(f"{NEWS} --dry-run").err, "--map") == ["--map NAME=symbol"]
    site.load(f"{NEWS} --map about=symbol")
    assert site.articles("symbol") == [("ACME",)]


# -- options that could destroy values --------------------------------------------------------------------------


@pytest.mark.parametrize("volumes", [("0.1", "2.00000001"), ("1234.5", "7")])
def test_fractional_volumes_keep_every_digit(site, volumes):
    site.write("ts,close,Vol", *(f"{time},10,{volume}" for time, volume in zip(MINUTES, volumes, strict=True)))
    hint = site.refusal(BARS)
    assert "--round" not in hint
    (option,) = suggested(hint, "--map")
    site.load(f"{BARS} {option}")
    multiplier = int(option.strip("'").partition("*")[2])
    assert site.bars("volume") == [(Decimal(volume) * multiplier,) for volume in volumes]


@pytest.mark.parametrize("second_row", ["10,0.1", "0.000000004,1"], ids=["volume", "tiny price"])
def test_rounding_is_not_suggested_for_one_value_if_it_would_destroy_another(site, second_row):
    site.write("ts,close,volume", f"{MINUTES[0]},0.123456789,1", f"{MINUTES[1]},{second_row}")
    assert "--round" not in site.refusal(BARS)


def test_suggested_rounding_changes_only_the_last_digit_and_is_reported(site):
    site.write("ts,close", "2024-03-04T10:00:00.0000016Z,0.123456789")
    assert "--round" in site.refusal(BARS)
    assert "rounded" in site.load(f"{BARS} --round").err
    assert site.bars("ts, close") == [(PUBLISHED_AT.replace(microsecond=2), Decimal("0.12345679"))]


def test_rounding_that_the_user_chose_reports_what_it_destroyed(site):
    site.write("ts,close,volume", f"{MINUTES[0]},10,0.1")
    assert "zero" in site.load(f"{BARS} --round").err


@pytest.mark.parametrize(("encoding", "title"), [("cp1252", "Café"), ("big5", "台積電"), ("cp1251", "Газ")])
def test_the_encoding_whose_printed_reading_is_right_stores_the_text(site, encoding, title):
    site.write("publish_time,title", f"{MINUTES[0]},{title}", encoding=encoding)
    (option,) = re.findall(rf"(--encoding \w+)[^;']*'[^']*{title}'", site.refusal(NEWS))
    site.load(f"{NEWS} {option}")
    assert site.articles("title") == [(title,)]


@pytest.mark.parametrize("filler_rows", [0, BLOCK_BYTES // 1000], ids=["near", "far"])
def test_no_encoding_is_suggested_for_one_bad_line_in_utf8(site, filler_rows):
    site.write("publish_time,title", f"{MINUTES[0]},Café", *[f"{MINUTES[0]},{'x' * 1000}"] * filler_rows)
    with (site.directory / "file.txt").open("ab") as file:
        file.write(f"{MINUTES[1]},Thé\n".encode("cp1252"))
    hint = site.refusal(NEWS)
    assert f"line {filler_rows + 3}" in hint
    assert "--encoding" not in hint


@pytest.mark.slow
def test_a_column_that_makes_a_document_too_large_is_left_out(site):
    site.write("publish_time,title,category", f"{MINUTES[0]},A,short", f"{MINUTES[1]},B,{'x' * (16 << 20)}")
    hint = site.refusal(NEWS)
    assert "16 MiB" in hint
    assert site.articles("title") == []
    (option,) = suggested(hint, "--ignore")
    assert "category" in site.load(f"{NEWS} {option.replace('NAME', 'category')}").err
    assert site.articles("title", "category") == [("A", None), ("B", None)]


def test_a_repeated_id_is_kept_in_another_field(site):
    site.write("_id,publish_time,title", f"7,{MINUTES[0]},A", f"7,{MINUTES[1]},B")
    hint = site.refusal(NEWS)
    (option,) = suggested(hint, "--map")
    site.load(f"{NEWS} {option}")
    assert site.articles("title", option.rpartition("=")[2]) == [("A", "7"), ("B", "7")]


@pytest.mark.parametrize(
    ("header", "name", "stored"), [("ts,close,Volumn", "Volumn", 10), ("ts,close,close", "close", 20)]
)
def test_an_ignored_column_is_reported_and_the_others_are_stored(site, header, name, stored):
    site.write(header, f"{MINUTES[0]},10,20")
    (option,) = suggested(site.refusal(BARS), "--ignore")
    assert name in site.load(f"{BARS} {option.replace('NAME', name)}").err
    assert site.bars("close, volume") == [(stored, None)]


def test_skipped_lines_are_reported_and_every_row_below_the_header_is_stored(site):
    site.write("when,price", "from,to", "stamp,fix", f"{MINUTES[0]},10", f"{MINUTES[1]},11")
    (option,) = suggested(site.refusal(BARS), "--skip-rows")
    loaded = site.load(f"{BARS} {option.replace('N', '2')} --map stamp=ts --map fix=close")
    assert "2 lines" in loaded.err
    assert site.bars("close") == [(10,), (11,)]


@pytest.mark.parametrize(("choice", "closes"), [(0, [(10, 5), (12, None)]), (1, [(11, 5), (12, None)])])
def test_a_conflict_is_skipped_or_replaced_and_other_values_stay(site, choice, closes):
    site.write("ts,close,volume", f"{MINUTES[0]},10,5")
    site.load(BARS)
    site.write("ts,close", f"{MINUTES[0]},11", f"{MINUTES[1]},12")
    site.load(f"{BARS} {suggested(site.refusal(BARS), '--on-conflict')[choice]}")
    assert site.bars("close, volume") == closes


@pytest.mark.parametrize("file_format", ["json", "export"])
@pytest.mark.parametrize(("choice", "title"), [(0, "Old"), (1, "New")])
def test_a_conflict_of_documents_is_skipped_or_replaced(site, file_format, choice, title):
    options = f"{NEWS} --format {file_format}"
    site.write_json([{"_id": "a1", "publish_time": MINUTES[0], "title": "Old"}])
    site.load(options)
    site.write_json([{"_id": "a1", "publish_time": MINUTES[0], "title": "New"}])
    site.load(f"{options} {suggested(site.refusal(options), '--on-conflict')[choice]}")
    assert site.articles("title") == [(title,)]


def test_each_suggested_order_of_a_date_gives_its_own_reading(site):
    site.write("ts,close", "01/02/2024 10:00,10")
    assert suggested(site.refusal(BARS), "--date-order") == ["--date-order dmy"]
    site.load(f"{BARS} --date-order dmy")
    assert site.bars("ts") == [(datetime(2024, 2, 1, 10, tzinfo=UTC),)]


def test_each_suggested_decimal_separator_gives_its_own_reading(site):
    site.write("ts;close", f"{MINUTES[0]};1,234")
    for option, close in zip(suggested(site.refusal(BARS), "--decimal"), ("1234", "1.234"), strict=True):
        site.load(f"{BARS} {option} --on-conflict replace")
        assert site.bars("close") == [(Decimal(close),)]
