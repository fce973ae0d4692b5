"""Backups and oplog archives that earlier releases wrote from SecantusDB verify and restore on mongod.

The fixtures were recorded by `secantusdb/record.py`, with what SecantusDB itself held at each point.
"""

from __future__ import annotations

import tarfile
from contextlib import nullcontext
from datetime import UTC, datetime
from pathlib import Path

import bson
import pytest

from tests.backup.mongo.changes import contents
from tests.support.mongo_databases import drop_user_databases
from tiering.backup.mongo.backups import MongoBackups
from tiering.backup.mongo.restore import restore_server
from tiering.model.backup import BackupState, StoreName
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.mongo.server.entries import join_entries, merge_entries, parse_entry


@pytest.fixture(params=["7ade208", "647879d"])
def points(request, tmp_path):
    """Unpack a release's vault where the `catalogue` fixture reads; return the recorded points by name."""
    with tarfile.open(Path(__file__).with_name("secantusdb") / f"{request.param}.tar.gz") as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            (tmp_path / member.name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / member.name).write_bytes(archive.extractfile(member).read())
    return {point["name"]: point for point in bson.decode_all((tmp_path / "expected.bson").read_bytes())}


def assert_holds(url, point):
    with MongoServer(url) as server:
        found = {
            f"{database}.{name}": content
            for database in server.databases()
            for name, content in contents(server.database(database)).items()
        }
    assert found.keys() == point["held"].keys(), point["name"]
    for namespace, held in point["held"].items():
        where = point["name"], namespace
        if "documents" not in held:
            assert found[namespace] == held["options"], where
            continue
        options, indexes, documents = found[namespace]
        # One insertMany could take a capped collection of SecantusDB past its `max`; mongod enforces it.
        assert documents == sorted(held["documents"][-held["options"].get("max", 0) :]), where
        assert like(options, held["options"]) == held["options"], where
        assert indexes.keys() == {index["name"] for index in held["indexes"]}, where
        for index in held["indexes"]:
            index.pop("background", None)  # without effect since MongoDB 4.2
            assert list(indexes[index["name"]]["key"].items()) == list(index["key"].items()), where
            assert like(indexes[index["name"]], index) == index, where


def like(found, expected):
    """Reduce options to the expected names: mongod fills in a collation's defaults, and omits what is false."""
    if not isinstance(expected, dict):
        return found
    return {name: like(found.get(name, False), value) for name, value in expected.items()}


@pytest.mark.slow
def test_every_recorded_point_is_restored(points, catalogue, urls):
    first = catalogue.entries(StoreName.MONGODB)[0].backup
    for point in points.values():
        restore_server(
            catalogue, point["at"], urls[1], now=datetime.now(UTC), is_approved=True, backup_id=first.backup_id
        )
        assert_holds(urls[1], point)


@pytest.mark.slow
def test_every_backup_is_verified_by_a_test_restore(points, catalogue, urls):
    for entry in catalogue.entries(StoreName.MONGODB):
        assert "embedded" in entry.backup.facts
        with MongoServer(urls[1]) as server:
            drop_user_databases(server)
        MongoBackups(catalogue).verify(entry.backup, datetime.now(UTC))
        MongoBackups(catalogue, scratch_server=lambda _: nullcontext(urls[1])).prove(entry.backup, datetime.now(UTC))
        assert_holds(urls[1], points["alter"])
    assert [entry.state for entry in catalogue.entries(StoreName.MONGODB)] == [BackupState.PROVEN] * 2


@pytest.mark.slow
def test_a_transaction_that_was_archived_after_later_entries_is_replayed_in_order(points, catalogue, urls):
    """SecantusDB could log a transaction late; the archiver stored it as a range inside one that it had written."""
    first = catalogue.entries(StoreName.MONGODB)[0].backup
    late = 0
    for span in catalogue.logs(StoreName.MONGODB, "main"):
        entries = merge_entries([catalogue.vault.read(span.stored.name)])
        inner = [at for at, raw in entries if parse_entry(raw).transaction and entries[0][0] < at < entries[-1][0]]
        if inner:
            at = inner[0]
            late = late + 1
            place = (StoreName.MONGODB, "main", span.incarnation, 0)
            catalogue.vault.discard([span.stored.name])
            catalogue.put_log(*place, span.begins, span.ends, join_entries([one for one in entries if one[0] != at]))
            catalogue.put_log(
                *place, str(at), str(at.following), join_entries([one for one in entries if one[0] == at])
            )
    assert late
    restore_server(
        catalogue, points["contend"]["at"], urls[1], now=datetime.now(UTC), is_approved=True, backup_id=first.backup_id
    )
    assert_holds(urls[1], points["contend"])
