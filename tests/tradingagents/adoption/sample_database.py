"""A platform's database with the documents of samples/."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest
from bson import ObjectId
from pymongo import MongoClient

from tests.support.commands import environment
from tiering.tradingagents.adoption.plan.values import parse_export_times
from tiering.tradingagents.adoption.stores.mongo import MAIN_DATABASE

SAMPLES = sorted((Path(__file__).parent / "samples").glob("*.json"))


@pytest.fixture
def source(stack, fresh_settings, monkeypatch, tmp_path):
    """A platform's database with the samples' documents, and its `.env` file."""
    for name, value in environment(fresh_settings).items():
        monkeypatch.setenv(name, value)
    url = fresh_settings.hot_mongo_url.get_secret_value()
    file = tmp_path / "platform.env"
    file.write_text(f"MONGODB_CONNECTION_STRING={url}\n")
    with closing(MongoClient(url)) as client:
        client.drop_database(MAIN_DATABASE)
        for sample in SAMPLES:
            for name, documents in json.loads(sample.read_text())["data"].items():
                parsed = [parse_export_times(name, one) | {"_id": ObjectId(one["_id"])} for one in documents]
                client[MAIN_DATABASE][name].insert_many(parsed)
        yield client[MAIN_DATABASE], str(file)
        client.drop_database(MAIN_DATABASE)
