"""Trimmed documents and their only copies are never given up in silence."""

from contextlib import closing

import bson
import pytest

from tests.support.setups.gateway import APP, BARS, NOW, quiet
from tests.tradingagents.gateway.bars import ONE
from tests.tradingagents.gateway.shapes import fill
from tiering import errors
from tiering.model import Unit
from tiering.stores.postgres.connection import execute, fetch
from tiering.stores.scratch_database import scratch_database
from tiering.tradingagents.gateway import api
from tiering.tradingagents.gateway.guard import StubGuard
from tiering.tradingagents.gateway.keeper import StubKeeper
from tiering.tradingagents.gateway.rebuild import RebuildOptions, StubRebuild
from tiering.tradingagents.gateway.stores.server import UpstreamServer
from tiering.tradingagents.gateway.traffic import RunningCommands
from tiering.tradingagents.originals import retention
from tiering.tradingagents.originals.plan import CollectionLayout
from tiering.tradingagents.originals.restore import RestoredCollection, _load_collection
from tiering.tradingagents.originals.store import Originals
from tiering.tradingagents.originals.stores.index import VersionIndex
from tiering.tradingagents.originals.stores.server import SourceServer
from tiering.tradingagents.stubs.check import require_resolvable
from tiering.tradingagents.stubs.compare import require_matching
from tiering.tradingagents.stubs.deletion import require_untrimmed
from tiering.tradingagents.stubs.stores.record import StubRecord
from tiering.tradingagents.stubs.stores.server import ServerStubs

NAME = f"{APP}.{BARS}"
ALL_YEARS = (NOW.replace(year=2000), NOW)


@pytest.fixture
def world(empty):
    """One share, and a running gateway."""
    fill(empty.direct, 1, (BARS,))
    empty.start()
    return empty


@pytest.fixture
def server(url):
    with closing(UpstreamServer(url, "tiering test")) as opened:
        yield opened


@pytest.fixture
def source(url):
    with closing(SourceServer(url, "the platform", [APP])) as opened:
        yield opened


@pytest.fixture
def store(empty):
    originals = Originals(empty.stores)
    originals.install()
    return originals


def test_a_collection_with_a_ttl_index_is_not_trimmed(world):
    world.direct[BARS].create_index("expires_at", expireAfterSeconds=1)
    assert "TTL" in world.trim(BARS)[0].problem
    assert world.trimmed() == 0


def test_a_collection_that_lost_its_stubs_keeps_their_record(world, server):
    world.trim(BARS)
    record = StubRecord(world.stores.warm)
    names = set(record.names(NAME))
    world.stop()
    world.stubs.drop()

    window = api.windows_of(world.settings)[NAME]
    result = api._trim_collection(server, Originals(world.stores), window, api.Protection(NOW, ""), NOW, quiet)
    assert "gateway rebuild" in result.problem
    with pytest.raises(errors.PermanentError):
        StubGuard(server, quiet).prepare_change(NAME)
    with pytest.raises(errors.PermanentError):
        require_matching(ServerStubs(server), record, "adopt", [NAME])
    assert set(record.names(NAME)) == names


def test_lost_originals_fail_a_backups_check_a_recall_and_a_rebuild(world, server, site):
    world.trim(BARS)
    with world.stores.hot.transaction("lose", "the originals") as connection:
        execute(connection, "DELETE FROM hot.originals")

    with site.entered(), pytest.raises(errors.VerificationError):
        require_resolvable(ServerStubs(server), "a backup", NOW)
    world.stop()
    keeper = StubKeeper(server, lambda: Originals(world.stores), RunningCommands())
    with closing(keeper), pytest.raises(errors.VerificationError, match="cannot find .* in any tier"):
        keeper.put_back(NAME, list(world.stubs.find()), NOW)
    assert world.trimmed() == ONE
    world.stubs.drop()
    with pytest.raises(errors.VerificationError, match="no tier contains a copy"):
        world.rebuild()


def test_the_only_copy_of_a_trimmed_document_is_not_deleted(world, store):
    world.trim(BARS)
    query = f"SELECT concat_ws(chr(9), {', '.join(store.dataset.key)}) FROM hot.originals LIMIT 1"
    with world.stores.hot.transaction("select", "an original") as connection:
        [(key,)] = fetch(connection, query)
    with pytest.raises(errors.HeldError, match="only copy of 1 document"):
        require_untrimmed(world.stores, store.dataset, {Unit("originals", *ALL_YEARS): {key.encode()}}, NOW)


def test_a_dump_from_before_the_record_is_not_taken_for_complete(store, server):
    with pytest.raises(errors.VerificationError, match="no longer has a complete record"):
        StubRebuild(server, store, NAME, None, RebuildOptions(dumped_at=NOW), NOW)._markers_from_record()


def test_a_lost_version_is_an_error_and_not_a_short_answer(store):
    document = bson.encode({"_id": 1, "symbol": "600519", "day": "2020-03-02"})
    (kept,) = store.keep(NAME, CollectionLayout(("symbol",), "day", ()), [document], NOW)
    with pytest.raises(errors.VerificationError, match="cannot find 1 saved document"):
        list(store.fetch(NAME, [kept.ref, kept.ref._replace(version="0" * 32)], NOW))


def test_a_restored_collection_with_a_foreign_document_fails(empty, store, source):
    empty.direct[BARS].insert_one({"_id": 1})
    result = RestoredCollection(NAME, "collection")
    with scratch_database(store.stores.scratch_dir) as scratch, pytest.raises(errors.VerificationError):
        _load_collection(store, source, VersionIndex(scratch), result, CollectionLayout(), NOW, quiet)


def test_an_expiry_of_nothing_leaves_earlier_times_restorable(store, source):
    assert retention.expire_superseded(store, source, ALL_YEARS, NOW) == 0
    assert retention._expired_until(store) is None
