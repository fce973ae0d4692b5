"""The hints about trimmed documents and their originals, followed as printed. The twin is never trimmed."""

from datetime import UTC, datetime

import bson
import pytest
from pymongo.errors import OperationFailure

from tests.hints.following import follow, refusal_of
from tests.support.setups.gateway import APP, BARS, NOW, STATE, contents
from tests.support.wait import wait_until
from tests.tradingagents.gateway.bars import ALL, ALL_DATASETS, NEWEST, OLD, ONE, OWN_STORES, SHARE
from tests.tradingagents.gateway.incidents import DatabaseDump
from tests.tradingagents.gateway.test_restored_dumps import lose_server, platform  # noqa: F401
from tiering import errors
from tiering.tradingagents.adoption import api as adopt
from tiering.tradingagents.originals.plan import CollectionLayout
from tiering.tradingagents.originals.store import Originals

pytestmark = pytest.mark.slow
NAME = f"{APP}.{BARS}"
TRIM = ("gateway", "trim", NAME, "--unprotected", "--at", NOW)


def test_a_trial_is_ended_by_a_recall(world, site):
    warning = site.ok(*TRIM).err
    assert world.trimmed() == ALL
    follow(site, warning, "recall")
    assert contents(world.direct) == contents(world.twin)


def test_a_command_beyond_the_budget_runs_after_a_recall(world, site):
    world.trim(BARS)
    world.start(gateway_recall_documents=ONE)

    def add_a_point(database):
        return database[BARS].update_many({}, {"$inc": {"score": 1}}).modified_count

    with pytest.raises(OperationFailure, match="may recall") as refusal:
        add_a_point(world.through)
    follow(site, refusal.value.details["errmsg"], "recall")
    world.same(add_a_point)
    assert contents(world.direct) == contents(world.twin)


def test_a_trim_goes_on_after_the_stubs_are_rebuilt(world, site):
    world.trim(BARS)
    dump = DatabaseDump(world, world.direct)
    world.through[BARS].update_many(SHARE, {"$inc": {"score": 1}})
    dump.restore()
    follow(site, refusal_of(site, *TRIM), "rebuild")
    site.ok(*TRIM)
    world.reconnect()
    assert world.same(contents) == ALL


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


@ALL_DATASETS
@pytest.mark.usefixtures("platform")
def test_a_restore_runs_once_the_databases_that_it_names_are_dropped(world, site):
    site.ok("adopt", "copy")
    world.trim(BARS)
    world.stop()
    for name in (APP, STATE):
        hint = " ".join(refusal_of(site, "adopt", "restore").split())
        assert f"drop the database {name}." in hint
        assert "since the last round" in hint
        world.server.drop_database(name)
    site.ok("adopt", "restore")
    world.start()
    assert world.same(contents) == 0


@ALL_DATASETS
def test_a_restore_that_met_a_writer_is_repeated_without_the_collection(world, site, platform):  # noqa: F811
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


@OWN_STORES
def test_originals_that_a_delete_has_removed_come_back(empty, site):
    store = Originals(empty.stores)
    store.install()
    documents = [bson.encode(OLD | {"_id": number}) for number in range(3)]
    refs = [kept.ref for kept in store.keep(NAME, CollectionLayout(("symbol",), "trade_date", ()), documents, NOW)]
    deleted = site.ok("delete", "originals", "--where", "true", "--reason", "unused", "--yes", "--json").json
    with pytest.raises(errors.VerificationError, match="no tier has") as refusal:
        list(store.fetch(NAME, refs, NOW))
    follow(site, str(refusal.value), "undo", NUMBER=deleted["number"])
    assert sorted(original.document for original in store.fetch(NAME, refs, NOW)) == sorted(documents)
