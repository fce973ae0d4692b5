"""The hints about trimmed documents and their originals, followed as printed. The twin is never trimmed."""

import bson
import pytest
from pymongo.errors import OperationFailure

from tests.suites.hints.following import follow, refusal_of
from tests.support.setups.gateway import APP, BARS, NOW, contents
from tests.tradingagents.gateway.bars import ALL, OLD, ONE, OWN_STORES, SHARE
from tests.tradingagents.gateway.incidents import DatabaseDump
from tiering import errors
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

    with pytest.raises(OperationFailure, match="the limit for one command") as refusal:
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


@OWN_STORES
def test_originals_that_a_delete_has_removed_come_back(empty, site):
    store = Originals(empty.stores)
    store.install()
    documents = [bson.encode(OLD | {"_id": number}) for number in range(3)]
    refs = [kept.ref for kept in store.keep(NAME, CollectionLayout(("symbol",), "trade_date", ()), documents, NOW)]
    deleted = site.ok("delete", "originals", "--where", "true", "--reason", "unused", "--yes", "--json").json
    with pytest.raises(errors.VerificationError, match="cannot find 3 saved documents") as refusal:
        list(store.fetch(NAME, refs, NOW))
    follow(site, str(refusal.value), "undo", NUMBER=deleted["number"])
    assert sorted(original.document for original in store.fetch(NAME, refs, NOW)) == sorted(documents)
