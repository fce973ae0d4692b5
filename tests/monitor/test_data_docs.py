"""Data Docs over HTTP, for results that Great Expectations itself has produced."""

import json
import re
import sys
import threading
import urllib.error
import urllib.request
from contextlib import contextmanager
from html.parser import HTMLParser
from urllib.parse import urljoin

import pytest
from pydantic import SecretStr

from tests.lifecycle.validations import HOSTILE, move_of, validated
from tests.support.difficult import acting
from tests.support.setups.table_dataset import POLICIES, days_ago
from tests.support.wait import run_program
from tiering.lifecycle.integrity import validation_results
from tiering.model.text import lines
from tiering.monitor.docs import DataDocs
from tiering.monitor.polling import Poller
from tiering.monitor.web import MonitorServer
from tiering.stores.ledger.schema import install_ledger
from tiering.stores.postgres.connection import Postgres

LOGIN = {"Authorization": "Basic bWU6c2VjcmV0"}
UNIT = "/data-docs/validations/readings/2024-06-10"
POLICY = """
telemetry: {hot_to_warm: 7d, warm_to_cold: 6mo, retention: 5y}
datasets:
  readings: {class: telemetry, time_column: ts, key: [id, ts], unit: 1d, suite: readings.json}
"""
TAGS = {
    *("html", "head", "meta", "title", "link", "body", "header", "img", "nav", "main", "section", "div", "p", "span"),
    *("h1", "h2", "h5", "h6", "ul", "li", "a", "b", "i", "strong", "code", "details", "summary", "br"),
    *("table", "thead", "tbody", "tr", "th", "td"),
}


class Page(HTMLParser):
    """What a browser makes of a page."""

    def __init__(self, source):
        super().__init__()
        self.tags = []
        self.attributes = set()
        self.urls = []
        self.text = ""
        self.feed(source)

    def handle_starttag(self, tag, attrs):
        self.tags.append(tag)
        self.attributes |= {name for name, _ in attrs}
        self.urls += [value for name, value in attrs if name in ("href", "src")]
        self.text += "\n" * (tag == "br")

    def handle_data(self, data):
        self.text += data


@pytest.fixture
def ledger(fresh_settings):
    database = Postgres(fresh_settings.warm_pg_url, "ledger")
    install_ledger(database)
    yield database
    database.close()


@pytest.fixture
def policy_file(tmp_path):
    (tmp_path / "policies.yaml").write_text(POLICY)
    return tmp_path / "policies.yaml"


def write_suite(policy_file, validation):
    """Write the suite of a result beside the policy file."""
    expectations = [result["expectation_config"] for result in validation["results"]]
    suite = {"name": HOSTILE[0], "notes": [f"remark {text}" for text in HOSTILE], "expectations": expectations}
    policy_file.with_name("readings.json").write_text(json.dumps(suite))


def store(ledger, validation, days=10, dataset="readings"):
    with ledger.transaction("store", "a result") as connection:
        validation_results.store_result(connection, move_of(dataset, days_ago(days)), validation, validation["success"])


@contextmanager
def served(ledger, policy_file):
    """Yield a function that requests a path and returns the status, the headers and the body."""

    def get(path, headers=LOGIN):
        request = urllib.request.Request(f"http://127.0.0.1:{server.server_port}{path}", headers=headers)
        try:
            with urllib.request.urlopen(request, timeout=120) as answer:
                return answer.status, answer.headers, answer.read().decode(errors="replace")
        except urllib.error.HTTPError as refused:
            with refused:
                return refused.code, refused.headers, refused.read().decode()

    with MonitorServer("127.0.0.1:0", Poller([]), SecretStr("me:secret"), DataDocs(ledger, policy_file)) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield get
        finally:
            server.shutdown()


def test_hostile_text_stays_text_and_every_link_stays_on_the_monitor(ledger, policy_file):
    write_suite(policy_file, validated())
    store(ledger, validated())
    with served(ledger, policy_file) as get:
        for path in (UNIT, "/data-docs/expectations/readings", "/data-docs/"):
            assert get(path, {})[0] == 401
            status, headers, source = get(path)
            assert status == 200
            assert "default-src 'none'" in headers["Content-Security-Policy"]
            assert "unsafe" not in headers["Content-Security-Policy"]
            page = Page(source)
            assert set(page.tags) <= TAGS
            assert page.tags.count("img") == 1
            assert page.attributes <= {"lang", "charset", "name", "content", "rel", "href", "src", "alt", "class", "id"}
            assert not acting(page.text)
            for url in {urljoin(path, url).partition("#")[0] for url in page.urls}:
                assert (url[0], get(url)[0]) == ("/", 200), url
        shown = Page(get(UNIT)[2]).text
        for text in HOSTILE:
            for place in ("column", "value", "key", "observed", "description", "argument"):
                assert lines(f"{place} {text}") in shown
        assert re.search(r"values must be greater than or equal to 0(\.0)? and less than or equal to 100", shown)
        assert "1 unexpected values found" in shown
        assert "raised an exception" in shown
        assert "Evaluated Expectations" in shown
        suite = Page(get("/data-docs/expectations/readings")[2]).text
        assert all(lines(f"{place} {text}") in suite for text in HOSTILE for place in ("note", "remark"))
        for font in re.findall(r"url\((.*?)\)", get("/data-docs/static/style.css")[2]):
            assert get(f"/data-docs/static/{font}")[0] == 200


@pytest.mark.slow
def test_samples_need_the_login(ledger, policy_file):
    store(ledger, validated())
    with served(ledger, policy_file) as get:
        assert get(f"{UNIT}?format=json", {})[0] == 401
        assert "value {{7*7}}" in str(json.loads(get(f"{UNIT}?format=json")[2]))


@pytest.mark.slow
def test_an_unknown_expectation_does_not_cost_the_page(ledger, policy_file):
    validation = validated()
    validation["results"][0]["expectation_config"]["type"] = "expect_a_later_release"
    write_suite(policy_file, validation)
    store(ledger, validation)
    with served(ledger, policy_file) as get:
        for path in (UNIT, "/data-docs/expectations/readings"):
            assert "expect_a_later_release(" in get(path)[2]
            assert "values must belong to this set" in get(path)[2]


def test_index_is_paged_with_failures_first(ledger, policy_file):
    passed = {"success": True, "suite_name": "s", "results": []}
    store(ledger, passed | {"success": False}, days=200)
    for days in range(60, 0, -1):
        store(ledger, passed, days)
    store(ledger, passed, dataset="other")
    with served(ledger, policy_file) as get:

        def units(query):
            return re.findall(r">(\w+/\d{4}-\d\d-\d\d)<", get(f"/data-docs/{query}")[2])

        both = units("?dataset=readings") + units("?dataset=readings&page=2")
        assert both == [f"readings/{days_ago(days):%Y-%m-%d}" for days in (200, *range(1, 61))]
        assert len(units("")) == 50
        assert units("?show=failed") == both[:1]
        assert units("?page=x") == units("?page=0") == units("?page=" + "9" * 30) == units("")
        assert get("/data-docs")[0] == 200
        assert "<script" not in get("/data-docs/?dataset=%3Cscript%3E")[2]
        for missing in ("validations/readings/2001-01-01", "validations/a/%00", "static/../x", "expectations/none"):
            assert get(f"/data-docs/{missing}")[0] == 404


@pytest.mark.slow
def test_great_expectations_is_not_imported_for_the_monitor_or_its_pages():
    code = """
import pathlib, sys, tiering.monitor.api
from tiering.monitor.docs import DataDocs
assert DataDocs(None, None).get("static/logo.png")[1].startswith(b"\\x89PNG")
assert b"values must" in DataDocs(None, pathlib.Path("deployments/policies.yaml")).get("expectations/market_bars")[1]
assert "great_expectations" not in sys.modules"""
    done = run_program([sys.executable, "-c", code], POLICIES.parents[1], None)
    assert done.returncode == 0, done.stderr
