"""Twelve documents of up to 16 MiB among 3,000 small ones pass every operation in bounded memory."""

import hashlib
from datetime import timedelta

import bson
import pytest
from bson.raw_bson import RawBSONDocument

from tests.support.memory import run_in_bounded_memory
from tests.support.setups.access_client import EASY, run
from tests.support.setups.installation import NOW, Installation, days_ago
from tiering.access import open_access
from tiering.cli.lifecycle.transitions import shown_name

pytestmark = pytest.mark.slow

POLICY = """
web: {hot_to_warm: 3mo, warm_to_cold: 1y, retention: 10y}
datasets:
  pages: {class: web, collection: pages, late: replace,
    time_column: at, key: [_id], unit: 1mo, fields: {who: text}, subject: who}
"""
OLD = days_ago(600)
LARGEST = 30_011


def page(number, size=100):
    document = {
        "_id": number,
        "at": OLD + timedelta(seconds=number),
        "who": f"person-{number}",
        "n": number,
        "text": "",
    }
    return document | {"text": "x" * (size - len(bson.encode(document)))}


def insert(site, documents):
    with site.mongo() as database:
        database.pages.insert_many(documents)
    site.digests |= {document["_id"]: hashlib.md5(bson.encode(document)).hexdigest() for document in documents}


@pytest.fixture(scope="module")
def site(module_settings, tmp_path_factory):
    site = Installation.configured(module_settings, tmp_path_factory.mktemp("large"))
    (site.directory / "deployments" / "policies.yaml").write_text(POLICY)
    site.digests = {}
    insert(site, [{"_id": -1, "at": NOW}, *map(page, range(3_000))])
    for number in range(30_000, LARGEST + 1):
        insert(site, [page(number, 16 << 20 if number == LARGEST else 12_000_000)])
    site.ok("install")
    for transition in ("hot-to-warm", "warm-to-cold"):
        run_in_bounded_memory(site, "run", shown_name(transition), "--at", NOW.isoformat())
    assert site.sql("SELECT tier, row_count FROM tiering.unit") == [("cold", 3_012)]
    return site


def test_client_filters_them_in_the_lake(site):
    async def read():
        async with open_access(budgets=EASY) as access:
            begin = page(LARGEST - 1)["at"]
            return await access.read("pages", begin, NOW, where={"n": LARGEST})

    with site.entered():
        assert [len(row["text"]) for row in run(read())] == [len(page(LARGEST, 16 << 20)["text"])]


def test_merge_and_delete(site):
    insert(site, [page(40_000, 16 << 20)])
    run_in_bounded_memory(site, "run", "merge", "--at", NOW.isoformat())
    assert site.sql("SELECT generation FROM tiering.unit") > [(1,)]
    run_in_bounded_memory(site, "delete", "pages", "--where", "who = 'person-40000'", "--reason", "a test", "--yes")
    del site.digests[40_000]
    rows = site.ok("query", "SELECT _md5 FROM pages", "--json").json["rows"]
    assert sorted(digest for (digest,) in rows) == sorted(site.digests.values())


def test_erasure_and_untier(site):
    run_in_bounded_memory(site, "erase", "--user", "person-30001", "--reason", "a request")
    del site.digests[30_001]
    run_in_bounded_memory(site, "untier", "pages")
    with site.mongo() as database:
        documents = database.get_collection("pages", bson.CodecOptions(RawBSONDocument)).find()
        assert {document["_id"]: hashlib.md5(document.raw).hexdigest() for document in documents} == site.digests
