"""Trims, deletes, checks and recoveries know that the originals are the only copy of trimmed documents."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta

import bson
import pytest
from pymongo.errors import OperationFailure

from tests.support.setups.gateway import APP, BARS, NOW, GatewayWithTwin, contents
from tests.support.setups.installation import Installation
from tests.tradingagents.gateway.bars import ALL, NEWEST, OLD, ONE, OWN_STORES, SHARE
from tests.tradingagents.gateway.incidents import RecoverableSite, recoverable_site
from tests.tradingagents.gateway.shapes import STEPS, document_of, fill

pytestmark = pytest.mark.slow
NAME = f"{APP}.{BARS}"
BESIDE = {"$lt": "2021-04-10", "$gt": "2021-04-12"}
"""The days before and after that of `OLD`."""


@pytest.fixture
def own(url) -> Iterator[RecoverableSite]:
    with recoverable_site(url) as made:
        for database in (made.world.direct, made.world.twin):
            fill(database, 3, (BARS,))
        made.world.start()
        yield made


def trim_after_a_backup(own: RecoverableSite) -> datetime:
    """Return a time after which a new share and one corrected bar were saved and trimmed."""
    world = own.world
    world.trim(BARS)
    at = own.back_up("--no-prove")
    for database in (world.through, world.twin):
        database[BARS].insert_many(document_of(BARS, 3, step) for step in range(STEPS))
        database[BARS].update_one({"_id": OLD["_id"]}, {"$set": {"close": 1}})
    world.trim(BARS)
    return at


def test_a_recovery_recalls_first_what_it_would_lose(own: RecoverableSite) -> None:
    at = trim_after_a_backup(own)
    own.world.stop()
    ran = own.recover(at)
    assert (ran.code, f"only copy of {ONE + 1} trimmed documents" in ran.err) == (0, True), ran
    own.world.start()
    assert own.world.same(contents) == ALL - 7
    own.site.ok("fsck")


def test_every_check_reports_what_a_pitr_has_lost(own: RecoverableSite) -> None:
    own.recover(trim_after_a_backup(own), knows_platform=False)
    ran = own.site.tiering("reconcile", "--json")
    assert (ran.code, ran.json["lost_rows"]) == (3, ONE + 1)
    ran = own.site.tiering("fsck", "--json")
    assert (ran.code, "missing_original" in ran.out) == (3, True), ran
    ran = own.site.tiering("backup", "mongodb", "--source", "platform", "--json")
    assert (ran.code != 0, f"contains a copy of {ONE + 1} trimmed documents" in ran.out + ran.err) == (True, True), ran


def test_a_trim_waits_for_a_verified_backup_and_the_pitr_window(own: RecoverableSite) -> None:
    def trim() -> tuple[int, int, str]:
        (result,) = own.site.ok("gateway", "trim", NAME, "--at", NOW, "--json").json["collections"]
        return result["trimmed"], result.get("unprotected"), result.get("waits_for")

    assert trim()[:2] == (0, ALL)
    own.site.sql("UPDATE hot.originals SET saved_at = saved_at - interval '8 days' WHERE series = '600001'")
    assert "no verified backup" in trim()[2]
    own.back_up()
    trimmed, unprotected, reason = trim()
    assert (trimmed, unprotected, "PITR window" in reason) == (ONE, ALL - ONE, True)
    assert "are lost if" in own.site.ok("gateway", "trim", NAME, "--at", NOW, "--unprotected").err
    assert "PROVEN" in own.site.ok("backup", "mongodb", "--source", "platform", "--json").out
    assert own.world.same(contents) == ALL


@OWN_STORES
def test_delete_refuses_the_only_copy(world: GatewayWithTwin, site: Installation) -> None:
    world.trim(BARS)
    words = ("delete", "originals", "--where", "series = '600001'", "--reason", "x", "--yes")
    ran = site.tiering(*words)
    assert (ran.code, f"only copy of {ONE} documents" in ran.err) == (1, True), ran
    assert world.same(lambda db: list(db[BARS].find(SHARE, sort=NEWEST))) == ONE
    site.ok(*words)
    world.same(contents)


def test_one_missing_original_makes_only_itself_unreadable(world: GatewayWithTwin, site: Installation) -> None:
    world.trim(BARS)
    world.same(lambda db: db[BARS].update_one({"_id": OLD["_id"]}, {"$set": {"close": 1}}).modified_count)
    world.trim(BARS)
    site.sql("CREATE TABLE lost AS SELECT * FROM hot.originals ORDER BY saved_at DESC LIMIT 1")
    site.sql("DELETE FROM hot.originals WHERE version = (SELECT version FROM lost)")
    for side in ("$gt", "$lt"):
        world.same(lambda db, s=side: list(db[BARS].find(SHARE | {"trade_date": {s: BESIDE[s]}}, sort=NEWEST)))
    with pytest.raises(OperationFailure, match=f"find 1 moved document in any tier, including _id {OLD['_id']}"):
        list(world.through[BARS].find(SHARE))
    site.sql("UPDATE lost SET saved_at = now(); INSERT INTO hot.originals TABLE lost")
    world.same(contents)


def test_a_stub_does_not_grow_with_the_number_of_consecutive_documents(empty: GatewayWithTwin) -> None:
    ids = [bson.ObjectId(f"{1003 + number:024x}") for number in range(1001)]
    for database in (empty.direct, empty.twin):
        days = (f"{NOW - timedelta(days=2000 - number):%F}" for number in range(len(ids)))
        database[BARS].insert_many(OLD | {"_id": key, "trade_date": day} for key, day in zip(ids, days, strict=True))
    empty.start()
    assert empty.trim(BARS)[0].trimmed == 1000
    assert sum(len(bson.encode(stub)) for stub in empty.stubs.find()) < 3 * 1000
    assert empty.same(lambda db: db[BARS].delete_one({"_id": ids[250]}).deleted_count) == 500
    assert empty.trim(BARS, is_aging=False)[0].trimmed == 0
    empty.same(contents)
