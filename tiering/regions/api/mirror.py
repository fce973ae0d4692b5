"""The mirrors of a region's buckets, as a service and for single commands; and the lease that says whose turn it is."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime

from tiering.errors import NotFound, PolicyError, TieringError
from tiering.model import Policies
from tiering.model.regions import RegionPolicy
from tiering.policy.parser import parse_policies
from tiering.policy.regions import parse_regions
from tiering.policy.spans import subtract
from tiering.regions.lease import RegionLease
from tiering.regions.mirror import Mirror, Pair
from tiering.regions.stores.witness import PlainRecords
from tiering.service import Service, Tell
from tiering.settings import RegionSettings, Settings, load_region_settings, load_settings, read_policies
from tiering.stores.objects.inventory import Difference
from tiering.stores.objects.s3 import S3Objects

ANSWER_SECONDS = 3
"""Who has to fence in time asks a bucket once, and no longer than this."""

LOOK_AGAIN_SECONDS = 60.0


@dataclass(frozen=True)
class Regions:
    """What the settings say of regions.

    Attributes:
        own: the name of this one.
        places: where the stores of each are; those that nobody described are left out.
    """

    settings: Settings
    policy: RegionPolicy
    policies: Policies
    own: str
    places: dict[str, RegionSettings]

    def lease(self, answer_seconds: int = ANSWER_SECONDS) -> RegionLease | None:
        """Open the lease of regions; None: nobody said where the witness is."""

        def records(place: RegionSettings, bucket: str) -> PlainRecords:
            keys = place.s3_access_key, place.s3_secret_key, place.s3_region
            return PlainRecords(S3Objects(place.s3_url or "", bucket, *keys, timeout_seconds=answer_seconds))

        witness = self.places.get(self.policy.witness)
        if witness is None or not witness.s3_url:
            return None
        able = {name: place for name, place in self.places.items() if place.hot_pg_url and place.s3_url}
        return RegionLease(
            records(witness, witness.witness_bucket),
            {name: records(place, place.backup_bucket) for name, place in able.items()},
        )

    def pairs(self) -> Iterator[Pair]:
        """Name this region's buckets and their mirrors; without those that another region does not have."""
        for region, there in self.places.items():
            for name, bucket in (("lake", "lake_bucket"), ("files", "files_bucket"), ("backups", "backup_bucket")):
                if region != self.own and there.s3_url:
                    source, target = (
                        S3Objects(
                            place.s3_url or "",
                            getattr(place, bucket),
                            place.s3_access_key,
                            place.s3_secret_key,
                            place.s3_region,
                        )
                        for place in (self.places[self.own], there)
                    )
                    with suppress(NotFound):
                        target.demand_bucket()
                        yield Pair(name, region, source, target, ("lease/",) if name == "backups" else ())


def read_regions(settings: Settings) -> Regions | None:
    """Read which regions there are; None: only one.

    Raises:
        PolicyError: the policy file breaks a rule, or this region is not in it.
        SettingsError: the file of another region is malformed.
    """
    text, file = read_policies(settings.policies), str(settings.policies)
    policy = parse_regions(text, file)
    if policy is None:
        return None
    own = settings.region or policy.primary
    if own not in policy.names:
        hint = f"TIERING_REGION is one of {', '.join(policy.names)}."
        raise PolicyError("read policies", f"{file}: regions", f"{own} is not among them", hint)
    found = {name: load_region_settings(settings, name, is_own=name == own) for name in policy.names}
    places = {name: place for name, place in found.items() if place}
    return Regions(settings, policy, parse_policies(text, file), own, places)


@dataclass
class _Turn:
    """Whether this region is the primary, by the witness; while that is away, what it said last."""

    regions: Regions
    lease: RegionLease | None
    is_mine: bool = field(init=False)

    def __post_init__(self) -> None:
        self.is_mine = self.regions.own == self.regions.policy.primary

    def ask(self) -> bool:
        with suppress(TieringError):
            if self.lease and (name := self.lease.primary()) is not None:
                self.is_mine = name == self.regions.own
        return self.is_mine


class Mirrors(Service):
    """Keeps every bucket of this region equal in the others, as long as this is the primary.

    Args:
        tell: told of trouble.
        waits: where there is one region only, wait until there are more; else that is an error.
    """

    def __init__(self, tell: Tell, *, waits: bool = False) -> None:
        self._tell = tell
        self.mirrors = [] if waits else self._open()
        if not self.mirrors and not waits:
            hint = "Name the regions in the policy file, and their buckets in .env.<region> (docs/guides/regions.md)."
            raise PolicyError("mirror", "regions", "no other region with a bucket of ours is set up", hint)

    def run(self, stop: threading.Event) -> None:
        """Mirror until told to end."""
        self.mirrors = self.mirrors or self._open()
        while not self.mirrors and not stop.wait(LOOK_AGAIN_SECONDS):
            self.mirrors = self._open()
        workers = [threading.Thread(target=mirror.run, args=(stop, self._say(mirror))) for mirror in self.mirrors]
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()

    def once(self) -> None:
        """Copy what the mirrors lack now."""
        for mirror in self.mirrors:
            mirror.catch_up()

    def compare(self, *, read: bool) -> Iterator[tuple[Pair, Difference | None]]:
        """Judge every object of every mirror."""
        for mirror in self.mirrors:
            for found in mirror.compare(datetime.now(UTC) - self._lag, read=read):
                yield mirror.pair, found

    def status(self) -> str:
        """Say how far it is."""
        done = [mirror.done for mirror in self.mirrors]
        copied, problems = sum(one.copied for one in done), sum(one.failed for one in done)
        return f"{len(done)} mirrors, {copied:,} objects copied, {problems:,} problems"

    def result(self) -> dict[str, object]:
        """Say what was done, by region and bucket."""
        return {"mirrors": self.rows()}

    def rows(self) -> list[dict[str, object]]:
        """Say what each mirror has done."""
        names = ("copied", "copied_bytes", "deleted", "failed")
        return [
            {"region": mirror.pair.region, "holds": mirror.pair.name, "bucket": mirror.pair.target.bucket}
            | {name: getattr(mirror.done, name) for name in names}
            | {"problem": mirror.done.problems[-1] if mirror.done.problems else ""}
            for mirror in self.mirrors
        ]

    def _open(self) -> list[Mirror]:
        settings = load_settings()
        regions = read_regions(settings)
        if regions is None:
            return []
        self._lag = regions.policy.lag
        turn, now = _Turn(regions, regions.lease()), datetime.now(UTC)
        window = now - subtract(now, regions.policies.undo_window)
        return [Mirror(pair, window, settings.scratch_dir, turn.ask) for pair in regions.pairs()]

    def _say(self, mirror: Mirror) -> Tell:
        return lambda trouble: self._tell(f"{mirror.pair.region}, {mirror.pair.name}: {trouble}")
