"""The sweep keeps data until its successor is mirrored to every region, because a failover would lose it."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from tests.support.overwrite import put_new_version
from tests.support.setups.table_dataset import NOW, days_ago, open_world
from tiering.lifecycle.sweep import run_sweep
from tiering.model import Transition
from tiering.policy.spans import add_span
from tiering.regions.mirror import BucketMirror, BucketPair
from tiering.settings import Settings

pytestmark = pytest.mark.slow


def test_a_sweep_waits_for_a_mirror_that_lags(fresh_settings: Settings) -> None:
    with open_world(fresh_settings) as world:
        for days in (0, 900):
            world.insert_day(days_ago(days))
        for transition in (Transition.HOT_TO_WARM, Transition.COMPRESS, Transition.WARM_TO_COLD):
            world.run(transition)
        before = world.rows()
        later = add_span(NOW, world.stores.policies.undo_window) + timedelta(minutes=1)
        mirrored = replace(world.stores.objects, bucket=fresh_settings.files_bucket)
        away = replace(mirrored, endpoint_url="http://127.0.0.1:9", timeout_seconds=1)
        superseded = {item.location for item in world.stores.ledger.trash("market_bars")}
        assert superseded

        for mirror, why in ((mirrored, "is not in us-west-2 yet"), (away, "cannot check whether us-west-2 has")):
            stores = replace(world.stores, open_mirrors=lambda mirror=mirror: {"us-west-2": mirror})
            kept = {one.location: one.reason for one in run_sweep(stores, later, "test")}
            assert kept.keys() >= superseded
            assert all(why in kept[location] for location in superseded)
            assert {item.location for item in stores.ledger.trash("market_bars")} == superseded

        stores = replace(world.stores, open_mirrors=lambda: {"us-west-2": mirrored})
        (cold,) = stores.ledger.units("market_bars")
        put_new_version(mirrored, stores.key(cold.location), b"x" * cold.size_bytes)
        kept = {one.location: one.reason for one in run_sweep(stores, later, "test")}
        assert all("another size or hash in us-west-2" in kept[location] for location in superseded)
        mirrored.delete([stores.key(cold.location)])

        BucketMirror(
            BucketPair("lake", "us-west-2", stores.objects, mirrored, ("iceberg/",)), timedelta(days=1), None
        ).catch_up()
        kept = {one.location: one.reason for one in run_sweep(stores, later, "test")}
        assert all(".metadata.json is not in us-west-2 yet" in kept[location] for location in superseded)

        BucketMirror(BucketPair("lake", "us-west-2", stores.objects, mirrored), timedelta(days=1), None).catch_up()
        assert {one.location for one in run_sweep(stores, later, "test") if "kept" not in one.reason} >= superseded
        assert not stores.ledger.trash("market_bars")
        assert world.rows() == before
