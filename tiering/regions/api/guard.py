"""The guard of a region as a service."""

from __future__ import annotations

import threading

from tiering.backup.sources import servers_of
from tiering.backup.stores.postgres.wal import places_of
from tiering.errors import PolicyError, SettingsError
from tiering.model.regions import Decide
from tiering.regions.api.automatic import stand_by
from tiering.regions.api.failover import open_failover
from tiering.regions.api.mirror import Regions, read_regions
from tiering.regions.api.operators import postgres_fence, redis_fence
from tiering.regions.guard import Ground, Guard, Watcher
from tiering.regions.stores.mongo import RegionMembers
from tiering.service import Service, Tell
from tiering.settings import RegionSettings, Settings, load_region_settings, load_settings
from tiering.stores.mongo.server.connection import places_of as mongo_places


class RegionGuard(Service):
    """Guards this region, with a second process that fences when this one cannot.

    Make it before there are threads: the second process is a fork.
    """

    def __init__(self, tell: Tell) -> None:
        settings = load_settings()
        regions = read_regions(settings)
        lease = regions.lease() if regions else None
        if regions is None or lease is None:
            hint = "Set regions in the policy file and the witness bucket in .env.<region> (docs/guides/regions.md)."
            raise PolicyError("guard", "regions", "there is no witness to ask", hint)
        place = _own_place(settings, regions)
        servers = servers_of(place.hot_pg_url, place.warm_pg_url, places_of).items()
        fences = [postgres_fence(place, source, url) for source, url in servers]
        servers = servers_of(place.hot_mongo_url, place.warm_mongo_url, mongo_places).items()
        fences += [RegionMembers(url, f"mongodb/{source}") for source, url in servers]
        if place.redis_url:
            is_copied = any(there.redis_url for name, there in regions.places.items() if name != regions.own)
            fences.append(redis_fence(place, place.redis_url, is_copied))
        ground = Ground(regions.own, regions.own == regions.policy.primary, lease, fences, tell)
        self._watcher = Watcher(ground)
        self._guard, self._ground = Guard(ground, self._watcher.say_until), ground
        self._regions = regions

    def run(self, stop: threading.Event) -> None:
        """Guard until told to end. Nobody guards then: unless another guard begins, the region is fenced."""
        settings, policy = self._regions.settings, self._regions.policy
        if policy.decide is Decide.AUTOMATIC:
            failover = open_failover(settings, policy, self._regions.own, self._ground.tell)
            threading.Thread(target=stand_by, args=(settings, failover, stop), name="stand by", daemon=True).start()
        try:
            self._guard.run(stop)
        finally:
            self._watcher.end()
            if self._guard.state == "primary":
                seconds = self._ground.fence_after.total_seconds()
                self._ground.tell(f"{self._ground.region} is fenced in {seconds:.0f} s, unless a guard runs again")

    def status(self) -> str:
        """Say what this region is."""
        return f"{self._ground.region}: {self._guard.state}"

    def result(self) -> dict[str, object]:
        """Say what this region was at the end."""
        return {"region": self._ground.region, "state": self._guard.state}


def _own_place(settings: Settings, regions: Regions) -> RegionSettings:
    """Say which servers stand in this region: a URL that leads to whoever is the primary would fence that one.

    Raises:
        SettingsError: nobody said.
    """
    if place := load_region_settings(settings, regions.own, is_own=False):
        return place
    place = regions.places[regions.own]
    for url in filter(None, (place.hot_pg_url, place.warm_pg_url)):
        if len(places_of(url)) > 1:
            hint = f"Write .env.{regions.own} with the servers of this region alone (docs/guides/regions.md)."
            raise SettingsError("guard", regions.own, "its database's URL names several hosts", hint)
    return place
