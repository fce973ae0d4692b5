"""Two regions and a witness on real servers. They are expensive to start, so many tests share them."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from pymongo import MongoClient

from tests.support.logins import make_logins_cheap
from tiering.embedded import Stack
from tiering.embedded.regions import RegionStack
from tiering.model.regions import Copy, Picture, RegionPolicy
from tiering.policy.parser import parse_policies
from tiering.recovery.heartbeat import HeartbeatWriter, open_beat_ledgers
from tiering.regions.embedded import start_embedded_regions
from tiering.regions.status import collect_status
from tiering.settings import Settings, load_settings
from tiering.stores.opening import open_stores

EAST = "us-east-1"
WEST = "us-west-2"
POLICY = RegionPolicy(EAST, (WEST,), "eu-west-1", lag=timedelta(seconds=3))
RULES = "market_data: 7d/2y/7d/10y"
LIFE = timedelta(seconds=2)
STORES = ("postgresql/main", "mongodb/main", "redis/main")


@dataclass
class TwoRegions:
    """Two regions and a witness, with a heartbeat writer in the first."""

    east: Stack
    west: RegionStack
    settings: Settings
    env: Path

    def status(self) -> Picture:
        return collect_status(self.settings, POLICY)

    def copies(self) -> dict[str, Copy]:
        return {copy.store: copy for copy in self.status().of(WEST).copies if copy.store in STORES}


@contextmanager
def open_regions() -> Iterator[TwoRegions]:
    """Start the regions, and stop them on exit."""
    directory = Path(tempfile.mkdtemp(prefix="tiering-regions-"))
    try:
        with Stack(directory / "stack") as east:
            make_logins_cheap(east)
            env = directory / ".env"
            file = directory / "policies.yaml"
            file.write_text(f"{RULES}\nregions: {{primary: {EAST}, backups: [{WEST}], witness: eu-west-1, lag: 6s}}\n")
            east.write_env(env, {"TIERING_REGIONS_DIR": str(directory), "TIERING_POLICIES": str(file)})
            with MongoClient[dict[str, object]](east.mongo.url("admin")) as client:
                client["trading"]["news"].insert_many([{"_id": number} for number in range(100)])
                client["trading"]["users"].create_index("name", unique=True)
            start_embedded_regions(east, POLICY, env)
            settings = load_settings(env)
            policies = parse_policies(file.read_text(), "p.yaml")
            with open_stores(settings, policies) as stores, HeartbeatWriter(open_beat_ledgers(stores)):
                yield TwoRegions(east, RegionStack(east, WEST), settings, env)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
