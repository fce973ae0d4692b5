"""The `tiering mirror` service, which runs a `BucketMirror` for each bucket of each other region."""

from __future__ import annotations

import itertools
import logging
import math
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import override

from tiering.context import open_current_stores
from tiering.errors import HeldError, NotFound, PolicyError, TieringError, TransientError
from tiering.model.text import plural
from tiering.process.service import Reporter, Service
from tiering.regions.buckets import BucketPair, find_pairs
from tiering.regions.config import RegionConfiguration, read_regions
from tiering.regions.lease import RegionLease
from tiering.regions.mirror import BucketMirror, open_mirror
from tiering.settings import load_settings
from tiering.stores.ledger.erasures import list_unfinished_certificates
from tiering.stores.objects.inventory import MirrorDifference
from tiering.stores.owner.guard import standalone_guard
from tiering.stores.owner.plan import FILES, LAKE, VAULT

log = logging.getLogger(__name__)

RELOAD_SECONDS = 60.0
RELOADS_PER_SEARCH = 60
OUTAGE_SECONDS = 10.0


class PrimaryCheck:
    """Checks whether this region is the primary. The mirrors share it, so that they do not each poll the witness."""

    def __init__(self, regions: RegionConfiguration) -> None:
        self._own = regions.own
        self._primary = regions.policy.primary
        self._lease = regions.lease()
        self._asked_at = -math.inf
        self._is_in_doubt = False
        self._lock = threading.Lock()

    def __call__(self, now: float, age_max: float) -> bool:
        """Return whether this region is the primary.

        The answer is cached for `age_max` seconds. While the witness is unreachable, its last answer stands only if the
        other regions confirm that none of them has taken over.
        """
        with self._lock:
            if self._lease and abs(now - self._asked_at) >= age_max:
                self._asked_at = now
                self._is_in_doubt = not self._refresh(self._lease)
            return self._primary == self._own and not self._is_in_doubt

    def _refresh(self, lease: RegionLease) -> bool:
        with suppress(TieringError):
            if (holder := lease.primary()) is not None:
                self._primary = holder
            return True
        with suppress(TieringError):
            return not lease.is_replaced(self._own)
        return False


def _with_owner_guard(regions: RegionConfiguration, pair: BucketPair) -> BucketPair:
    """Return the pair with an ownership check on writes to the target bucket.

    Only the source bucket's owner may write, and never to a bucket that belongs to another installation.
    """
    name = {"lake": LAKE, "files": FILES, "backups": VAULT}[pair.name]
    return replace(pair, target=pair.target.with_guard(standalone_guard(regions.settings, name, pair.target)))


class MirrorService(Service):
    """The `tiering mirror` service, which copies this region's S3 buckets to all other regions.

    The service copies only while this region is the primary.

    Args:
        report: A function that receives error messages.
        waits: Whether to wait for a second region to be configured, instead of raising PolicyError if there is none.
    """

    def __init__(self, report: Reporter, *, waits: bool = False) -> None:
        self._report = report
        self._is_primary: PrimaryCheck | None = None
        self._reported: set[str] = set()
        self.mirrors: list[BucketMirror] = []
        self.unmirrored: list[TieringError] = []
        if not waits:
            self._open()
        if not (self.mirrors or waits or self._outages()):
            hint = "List the regions in the policy file, and their buckets in .env.<region> (docs/optional/regions.md)."
            raise PolicyError("mirror", "regions", "no other region has a bucket to mirror to", hint)

    @override
    def run(self, stop: threading.Event) -> None:
        workers: list[threading.Thread] = []
        for reload in itertools.count():
            is_waiting = not self.mirrors or bool(self._outages())
            if is_waiting or reload % RELOADS_PER_SEARCH == 0:
                self._reopen()
            for mirror in self.mirrors[len(workers) :]:
                workers.append(threading.Thread(target=mirror.run, args=(stop, self._reporter(mirror))))
                workers[-1].start()
            if stop.wait(OUTAGE_SECONDS if self._outages() else RELOAD_SECONDS):
                break
            self._finish_erasures()
        for worker in workers:
            worker.join()

    def _outages(self) -> list[TieringError]:
        return [exc for exc in self.unmirrored if isinstance(exc, TransientError)]

    def _require_mirrors(self) -> None:
        """Raise the cause if no other region can be reached. Only the service waits for one."""
        if not self.mirrors and (outages := self._outages()):
            raise outages[0]

    def run_once(self) -> None:
        """Bring every mirror up to date once. Raises HeldError unless this region is the primary."""
        self._require_mirrors()
        if self._is_primary and not self._is_primary(time.time(), RELOAD_SECONDS):
            hint = (
                "Run the command in the primary region. If this region should be the primary, check that the witness "
                "bucket is reachable."
            )
            raise HeldError("mirror", "buckets", "this region is not the primary", hint)
        for mirror in self.mirrors:
            mirror.catch_up()
        self._finish_erasures()

    def _finish_erasures(self) -> None:
        """Finish erasing personal data in regions that were unreachable when the erasure ran.

        If the database with Tiering's metadata is unreachable, the next call tries again.
        """
        if not (self._is_primary and self._is_primary(time.time(), RELOAD_SECONDS)):
            return
        try:
            with open_current_stores() as stores:
                certificates = list_unfinished_certificates(stores.warm)
                places = (place for certificate in certificates for place in certificate["outstanding"])
                if any(place["store"] == "region" for place in places):
                    from tiering.erasure.api import finish_regions  # deferred: it loads Arrow and Iceberg

                    for sentence in finish_regions(stores, datetime.now(UTC), "mirror"):
                        self._report(sentence)
        except (TransientError, NotFound) as exc:
            log.info("erasures are not finished yet: %s", exc)
        except TieringError as exc:
            self._report(str(exc))

    def compare(self, *, read: bool) -> Iterator[tuple[BucketPair, MirrorDifference | None]]:
        """Compare every object of every mirror with its source."""
        self._require_mirrors()
        for mirror in self.mirrors:
            for difference in mirror.compare(datetime.now(UTC) - max(self._lag, mirror.delay_max), read=read):
                yield mirror.pair, difference

    @override
    def status(self) -> str:
        counters = [mirror.done for mirror in self.mirrors]
        copied = sum(tally.copied for tally in counters)
        problems = sum(tally.failed for tally in counters) + len(self.unmirrored)
        return f"{plural(len(counters), 'mirror')}, {plural(copied, 'object')} copied, {plural(problems, 'problem')}"

    @override
    def result(self) -> dict[str, object]:
        return {"mirrors": self.counter_rows()}

    def counter_rows(self) -> list[dict[str, object]]:
        """Return the counters of each mirror."""
        names = ("copied", "copied_bytes", "deleted", "failed", "archived")
        rows = []
        for mirror in self.mirrors:
            pair = mirror.pair
            row: dict[str, object] = {"region": pair.region, "holds": pair.name, "bucket": pair.target.bucket}
            row |= {name: getattr(mirror.done, name) for name in names}
            row["problem"] = mirror.done.problems[-1] if mirror.done.problems else ""
            rows.append(row)
        return rows

    def _reopen(self) -> None:
        try:
            self._open()
        except TieringError as exc:  # an invalid edit of the settings does not stop the running mirrors
            self._report_once(str(exc))

    def _open(self) -> None:
        """Open the mirrors that are not open yet. An unusable bucket is reported and does not stop the others."""
        regions = read_regions(load_settings())
        if regions is None:
            return
        self._lag = regions.policy.lag
        self.unmirrored = []
        open_pairs = {(mirror.pair.region, mirror.pair.name) for mirror in self.mirrors}
        for region in (name for name in regions.places if name != regions.own):
            pairs = find_pairs(regions, regions.own, region)
            for pair in (pair for pair in pairs.usable if (region, pair.name) not in open_pairs):
                self._is_primary = self._is_primary or PrimaryCheck(regions)
                self.mirrors.append(open_mirror(regions, _with_owner_guard(regions, pair), self._is_primary))
            self.unmirrored += pairs.problems.values()
            for text in (*(f"no mirror of the {name}: {exc}" for name, exc in pairs.problems.items()), *pairs.warnings):
                self._report_once(f"{region}: {text}")

    def _report_once(self, text: str) -> None:
        if text not in self._reported:
            self._reported.add(text)
            self._report(text)

    def _reporter(self, mirror: BucketMirror) -> Reporter:
        return lambda problem: self._report(f"{mirror.pair.region}, {mirror.pair.name}: {problem}")
