"""Absence is not deletion: a restored dump, or a server without its stubs, is complete or is refused by name."""

from __future__ import annotations

import hashlib
import json
import zlib
from contextlib import closing
from datetime import UTC, datetime

import bson
import pytest
from pymongo import MongoClient
from pymongo.errors import OperationFailure

from tests.suites.hints.following import follow, printed_command, refusal_of
from tests.support.move_units import cool
from tests.support.setups.gateway import APP, BARS, NOW, POSTS, STATE, GatewayWithTwin, contents, quiet
from tests.support.setups.installation import Installation
from tests.support.wait import wait_until
from tests.tradingagents.gateway.bars import ALL, ALL_DATASETS, NEWEST, OLD, ONE, OWN_STORES, SHARE
from tests.tradingagents.gateway.incidents import DatabaseDump
from tests.tradingagents.gateway.shapes import document_of, fill
from tiering import errors
from tiering.erasure.api import erase_person
from tiering.erasure.plan import DataSubject
from tiering.tradingagents.adoption import api as adopt
from tiering.tradingagents.adoption.stores.mongo import PlatformServer
from tiering.tradingagents.gateway import api
from tiering.tradingagents.gateway.rebuild import RebuildOptions

NAME = f"{APP}.{BARS}"


@pytest.fixture
def platform(world: GatewayWithTwin):
    adopt.install_targets(world.stores)
    with closing(PlatformServer(world.settings.platform_url, [])) as server:
        yield server
    world.server.drop_database("tiering_recovery")


def lose_server(world: GatewayWithTwin) -> None:
    world.stop()
    for name in (APP, STATE, "tiering_recovery"):
        world.server.drop_database(name)


def assert_refused(world: GatewayWithTwin, cause: str) -> None:
    bars = world.through[BARS]
    for call in (lambda: bars.count_documents(SHARE), lambda: bars.find_one(OLD["_id"]), lambda: bars.insert_one({})):
        with pytest.raises(OperationFailure, match=f"{NAME}.*{cause}.*tiering gateway rebuild"):
            call()
    assert world.through.users.find_one() is None


@pytest.mark.slow
def test_a_dump_that_is_restored_after_a_recall_is_refused_until_the_rebuild(world: GatewayWithTwin) -> None:
    world.trim(BARS)
    dump = DatabaseDump(world, world.direct)
    world.through[BARS].update_many(SHARE, {"$inc": {"score": 1}})
    dump.restore()
    world.reconnect()
    assert_refused(world, f"lacks the records of {ONE} trimmed documents")
    assert [result.trimmed for result in world.rebuild()] == [ALL]
    world.reconnect()
    assert world.same(contents) == ALL
    assert world.rebuild() == []


@pytest.mark.slow
@ALL_DATASETS
def test_a_dump_on_an_empty_server_stops_everything_until_the_rebuild(world, site, platform) -> None:
    adopt.copy(world.stores, platform, quiet)
    world.trim(BARS)
    cool(world.stores)
    dump = DatabaseDump(world, world.direct)
    lose_server(world)
    dump.restore()
    world.start()
    assert_refused(world, cause := f"lacks the records of {ALL} trimmed documents")
    for words, code in (("gateway status", 3), ("fsck", 3), ("gateway recall", 1), (f"gateway trim {NAME}", 1)):
        ran = site.tiering(*words.split(), "--json")
        assert (ran.code, cause in ran.out) == (code, True), ran
    with pytest.raises(errors.PermanentError, match=cause):
        adopt.copy(world.stores, platform, quiet, is_replaced=True)
    assert "only copy" in site.tiering("delete", "originals", "--where", "true", "--reason", "x", "--yes").err

    rebuild = printed_command(refusal_of(site, "gateway", "recall"), "rebuild")
    assert site.ok(*rebuild, "--json").json["collections"][0]["trimmed"] == ALL
    adopt.copy(world.stores, platform, quiet, is_replaced=True)
    world.stubs.delete_one({})
    with pytest.raises(errors.PermanentError, match="lacks the records"):
        adopt.follow_once(world.stores, platform, quiet)
    lose_server(world)
    adopt.restore(world.stores, platform, NOW, quiet)
    world.start()
    assert world.same(contents) == 0


@pytest.mark.slow
def test_a_dump_whose_stubs_are_unchanged_needs_no_rebuild(world: GatewayWithTwin) -> None:
    world.trim(BARS)
    DatabaseDump(world, world.direct).restore()
    world.reconnect()
    assert world.same(contents) == ALL


@pytest.mark.slow
def test_a_rebuild_can_be_interrupted_and_brings_no_deleted_document_back(world: GatewayWithTwin) -> None:
    world.trim(BARS)
    world.same(lambda db: db[BARS].delete_many(SHARE).deleted_count)
    world.stubs.drop()

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        api.rebuild(world.stores, world.settings, [], RebuildOptions(), NOW, interrupt)
    world.start(policies=world.settings.policies.with_name("absent"))
    assert_refused(world, "has not finished")
    world.stop()
    world.rebuild()
    world.start()
    assert world.same(contents) == ALL - ONE


@pytest.mark.slow
def test_a_dump_without_markers_needs_its_time(world: GatewayWithTwin, site: Installation) -> None:
    world.trim(BARS)
    documents = list(world.direct[BARS].find())
    dumped_at = datetime.now(UTC)
    world.through[BARS].update_many(SHARE, {"$inc": {"score": 1}})
    world.trim(BARS)
    lose_server(world)
    world.direct[BARS].insert_many(documents)
    world.start()
    wait_until(lambda: world.server[STATE].gateway.find_one({"refused.0": {"$exists": True}}))
    assert_refused(world, "this server has no record of them")
    assert site.tiering("gateway", "rebuild").code == 2
    site.ok("gateway", "rebuild", "--dumped-at", dumped_at)
    world.reconnect()
    assert world.same(contents) == ALL

    lose_server(world)
    fill(world.direct, 3, (BARS,))
    site.ok("gateway", "rebuild", "--complete")
    world.start()
    assert world.same(contents) == 0


@pytest.mark.slow
def test_a_running_dump_postpones_trims_and_gets_the_markers_of_recalls(world: GatewayWithTwin) -> None:
    world.trim(BARS)
    with MongoClient(world.settings.platform_url.get_secret_value(), appname="mongodump") as client:
        dump = {BARS: list(client[APP][BARS].find())}
        assert world.same(lambda db: list(db[BARS].find(SHARE, sort=NEWEST))) == ONE
        assert world.trim(BARS)[0].postponed == ONE
        dump["tiering_trimmed"] = list(client[APP].tiering_trimmed.find())
    wait_until(lambda: not world.direct.tiering_trimmed.find_one({"recalled": True}))
    lose_server(world)
    for name, documents in dump.items():
        world.direct[name].insert_many(documents)
    world.rebuild()
    world.start()
    assert world.same(contents) == ALL


@pytest.mark.slow
@pytest.mark.parametrize("loses_stubs", [False, True])
@ALL_DATASETS
def test_the_stubs_of_0_3_0_resolve_and_are_taken_over(world, site, platform, loses_stubs: bool) -> None:
    adopt.copy(world.stores, platform, quiet)
    world.trim(BARS)
    world.stop()
    for stub in world.stubs.find():
        bars = list(world.twin[BARS].find({"_id": {"$in": stub["ids"]}}, sort=[("_id", 1)]))
        rows = [
            (bar["symbol"], f"{bar['trade_date']}T00:00:00+00:00", str(bar["_id"]), version, len(raw), None, None)
            for bar in bars
            for raw in [bson.encode(bar)]
            for version in [hashlib.md5(raw).hexdigest()]
        ]
        names = ("ns", "state", "count", "size", "first", "last", "summary", "tokens", "ids", "used_at")
        old = {name: stub[name] for name in names}
        old["origin"] = {name: bson.Binary(uuid, 4) for name, uuid in stub["origin"].items()}
        old["refs"] = zlib.compress(json.dumps(list(zip(*rows, strict=True))).encode())
        world.stubs.replace_one({"_id": stub["_id"]}, old)
    world.direct.tiering_trimmed.drop()
    site.sql("TRUNCATE tiering.stub, tiering.trimmed_collection")
    world.start()
    if loses_stubs:
        wait_until(lambda: site.sql("TABLE tiering.stub"))
        world.stubs.drop()
        world.reconnect()
        assert_refused(world, "lacks the records")
        world.rebuild()
        world.reconnect()
    newest = world.twin[BARS].find_one(sort=NEWEST)
    for database in (world.direct, world.twin):
        database[BARS].delete_one({"_id": newest["_id"]})
    assert adopt.follow_once(world.stores, platform, quiet).deleted == {BARS: 1}
    assert world.same(lambda db: db[BARS].count_documents(SHARE)) + world.same(contents) == ALL


@pytest.mark.slow
def test_a_dump_from_before_the_record_began_is_not_taken_for_complete(world, site) -> None:
    world.trim(BARS)
    documents = list(world.direct[BARS].find())
    dumped_at = datetime.now(UTC)
    assert world.same(lambda db: list(db[BARS].find(SHARE, sort=NEWEST))) == ONE
    world.stop()
    site.sql("TRUNCATE tiering.stub, tiering.trimmed_collection")  # 0.3.0 has recorded nothing
    world.start()
    wait_until(lambda: site.sql("TABLE tiering.stub"))
    lose_server(world)
    world.direct[BARS].insert_many(documents)
    with pytest.raises(errors.VerificationError, match="no longer has a complete record"):
        world.rebuild(dumped_at=dumped_at)
    assert world.rebuild(dumped_at=dumped_at, may_lose=True)[0].trimmed == ALL - ONE


@pytest.mark.slow
def test_a_rebuild_gives_up_a_lost_original_only_when_told_to(world, site) -> None:
    world.trim(BARS)
    site.sql(f"DELETE FROM hot.originals WHERE id = '{OLD['_id']}'")
    world.stubs.drop()
    assert "contains a copy of 1 trimmed document" in site.tiering("gateway", "rebuild").err
    assert site.ok("gateway", "rebuild", "--accept-loss", "--json").json["collections"][0]["given_up"] == 1
    world.twin[BARS].delete_one({"_id": OLD["_id"]})
    world.reconnect()
    assert world.same(contents) == ALL - 1


@pytest.mark.slow
@OWN_STORES
def test_the_record_of_stubs_names_no_person_and_does_not_grow(empty: GatewayWithTwin, site: Installation) -> None:
    people = ("user-0000", "user-0001")
    empty.direct[POSTS].insert_many(
        document_of(POSTS, number, step) | {"_id": f"{name}/{step}", "symbol": name}
        for number, name in enumerate(people)
        for step in range(5)
    )
    empty.start()
    for _ in range(2):
        contents(empty.through)
        assert empty.trim(POSTS)[0].trimmed == 8
    manifests = [zlib.decompress(packed[17:]) for (packed,) in site.sql("SELECT manifest FROM tiering.stub")]
    assert [b"user-" in text for text in manifests] == [False, False]
    erase_person(empty.stores, DataSubject(people[1]), "request 1", "test", NOW)
    empty.stubs.drop()
    assert [(result.trimmed, result.erased) for result in empty.rebuild()] == [(4, 4)]
    site.sql("UPDATE tiering.stub SET ended_at = ended_at - interval '2 years'")
    empty.trim(POSTS)
    assert len(site.sql("TABLE tiering.stub")) == 1
    empty.reconnect()
    assert len(contents(empty.through)[POSTS]) == 6


@pytest.mark.slow
@ALL_DATASETS
def test_a_restore_to_a_time_has_versions_that_were_deleted_or_came_again(world, platform) -> None:
    bars = world.direct[BARS]
    key = {"_id": OLD["_id"]}
    states = {}
    first = bars.find_one(key)
    world.direct.users.insert_one({})
    for version in (first, first | {"score": 9}, first, None, first, None):
        bars.delete_one(key)
        if version:
            bars.insert_one(version)
        adopt.copy(world.stores, platform, quiet)
        states[datetime.now(UTC)] = contents(world.direct)
    bars.drop()
    adopt.copy(world.stores, platform, quiet)
    for at, expected in states.items():
        lose_server(world)
        assert not any(result.missing for result in adopt.restore(world.stores, platform, NOW, quiet, at))
        assert contents(world.direct) == expected
    with pytest.raises(errors.NotFound, match="not saved any documents by that time"):
        adopt.restore(world.stores, platform, NOW, quiet, NOW.replace(year=2000))


@pytest.mark.slow
def test_originals_are_deleted_without_loss_after_the_recall_that_the_refusal_names(world, site) -> None:
    world.trim(BARS)
    delete = ("delete", "originals", "--where", "true", "--reason", "unused", "--yes")
    follow(site, refusal_of(site, *delete), "recall")
    site.ok(*delete)
    assert world.same(contents) == 0, "equal to the twin, without a further recall"


@pytest.mark.slow
@ALL_DATASETS
@pytest.mark.usefixtures("platform")
def test_the_originals_replace_a_dump_whose_stubs_are_not_recorded(world, site):
    site.ok("adopt", "copy")
    world.trim(BARS)
    documents = list(world.direct[BARS].find())
    dumped_at = datetime.now(UTC)
    world.same(lambda db: list(db[BARS].find(SHARE, sort=NEWEST)))
    world.stop()
    site.sql("TRUNCATE tiering.stub, tiering.trimmed_collection")  # 0.3.0 has recorded nothing
    world.start()
    wait_until(lambda: site.sql("TABLE tiering.stub"))
    lose_server(world)
    world.direct[BARS].insert_many(documents)

    hint = refusal_of(site, "gateway", "rebuild", "--dumped-at", dumped_at)
    assert "empty server" in hint
    lose_server(world)
    follow(site, hint, "restore", TIME=dumped_at.isoformat())
    world.start()
    assert world.same(contents) == 0


@pytest.mark.slow
@ALL_DATASETS
@pytest.mark.usefixtures("platform")
def test_a_restore_runs_once_the_databases_that_it_names_are_dropped(world, site):
    site.ok("adopt", "copy")
    world.trim(BARS)
    world.stop()
    for name in (APP, STATE):
        hint = " ".join(refusal_of(site, "adopt", "restore").split())
        assert f"drop the database {name}." in hint
        assert "since `tiering adopt follow` last ran" in hint
        world.server.drop_database(name)
    site.ok("adopt", "restore")
    world.start()
    assert world.same(contents) == 0


@pytest.mark.slow
@ALL_DATASETS
def test_a_restore_that_met_a_writer_is_repeated_without_the_collection(world, site, platform):
    site.ok("adopt", "copy")
    world.trim(BARS)
    lose_server(world)

    def write(_count, name):
        if name == NAME:
            world.direct[BARS].insert_one({"symbol": "stray"})

    with pytest.raises(errors.VerificationError, match=f"{NAME}.*drop the collection, and run the restore again"):
        adopt.restore(world.stores, platform, NOW, write)
    world.direct[BARS].drop()
    site.ok("adopt", "restore")
    world.start()
    assert world.same(contents) == 0
