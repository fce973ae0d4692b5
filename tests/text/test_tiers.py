"""Difficult text on its way through the stores: into the hot table by a file, to warm, to cold, and out again."""

from __future__ import annotations

import csv
import hashlib
import re
from collections.abc import Iterator
from dataclasses import replace
from io import BytesIO
from pathlib import Path
from urllib.parse import urlencode

import pytest

from tests.ingest.files.parsing import HEADER
from tests.stores.objects.buckets import made, on_seaweed, write
from tests.stores.objects.contract_objects import fetched
from tests.support.difficult import TEXTS, covers
from tests.support.overwrite import put_new_version
from tests.support.setups.table_dataset import InstalledTable, days_ago, open_world
from tiering.ingest.files.api import load_file
from tiering.ingest.files.plan.names import SPACES
from tiering.model import Transition
from tiering.query.api import query
from tiering.settings import Settings

pytestmark = pytest.mark.slow

SYMBOL_MAX = 2000
"""A PostgreSQL index key must fit in a third of a page."""


@pytest.fixture
def world(fresh_settings: Settings) -> Iterator[InstalledTable]:
    with open_world(fresh_settings) as opened:
        yield opened


@covers("tiering/ingest/files/feed.py:_as_csv", "tiering/stores/parquet/file.py:_write_sorted_file")
def test_every_tier_returns_text_unchanged(world: InstalledTable, tmp_path: Path) -> None:
    texts = [text[:SYMBOL_MAX].strip(SPACES) for text in TEXTS.values()]  # loading strips surrounding spaces
    old = days_ago(1500).isoformat()
    with (tmp_path / "bars.csv").open("w", encoding="utf-8", newline="") as file:
        file.write(HEADER)
        rows = csv.writer(file)
        rows.writerows([text, "US", "1d", old, 1, 1, 1, 1, 1, 1, text[:100]] for text in texts)
    world.insert_day(days_ago(0))  # a unit moves once newer ones are there
    assert load_file(world.stores, tmp_path / "bars.csv", "market_bars").inserted == len(texts)

    def demand_all() -> None:
        answer = query(world.stores, "SELECT symbol, source FROM market_bars WHERE source <> 'test'")
        found = {row["symbol"]: row["source"] for row in answer.to_pylist()}
        assert found == {text: text[:100] for text in texts}
        for text in texts:
            quoted = text.replace("'", "''")
            assert query(world.stores, f"SELECT * FROM market_bars WHERE symbol = '{quoted}'").num_rows == 1, text

    demand_all()
    moved = []
    while receipts := world.run():
        assert not [receipt.problem for receipt in receipts if receipt.problem]
        moved += [receipt.transition for receipt in receipts]
        demand_all()
    assert moved[-2:] == [Transition.WARM_TO_COLD, Transition.ARCHIVE]
    assert {row[0] for row in world.cold_rows()} == set(texts)


@covers(
    "tiering/stores/objects/client.py:_put",
    "tiering/stores/objects/s3.py:_put_parts",
    "tiering/stores/objects/classes.py:_copy_whole",
    "tiering/stores/objects/classes.py:_copy_parts",
)
def test_an_object_keeps_its_name_and_its_tags(settings: Settings) -> None:
    whole = made(on_seaweed(settings), versioned=True)
    in_parts = replace(whole, whole_bytes_max=0, whole_copy_max=0)
    names = [re.sub(r"[\x00-\x1f]|[/\\\\]+", "|", text[:80]) for text in TEXTS.values()]  # paths are SeaweedFS's own
    tag = "a=b+c d/\u00e9:@"  # the punctuation that S3 allows in tags
    for store in (whole, in_parts):
        for name in names:
            data = name.encode()
            store.put_new(f"new/{name}", BytesIO(data), len(data), hashlib.sha256(data).hexdigest())
            put_new_version(store, f"new/{name}", data)
            write(store, f"tagged/{name}", data, Tagging=urlencode({"tag": tag}))
            store.change_class(f"tagged/{name}", "STANDARD_IA", store.stat(f"tagged/{name}").etag)
            assert fetched(store, f"new/{name}") == fetched(store, f"tagged/{name}") == data
            answer = store._client.get_object_tagging(Bucket=store.bucket, Key=f"tagged/{name}")
            assert answer["TagSet"] == [{"Key": "tag", "Value": tag}]
        assert {found.key for found in store.list("")} == {f"{n}/{name}" for n in ("new", "tagged") for name in names}
        store.delete([found.key for found in store.list("")])
