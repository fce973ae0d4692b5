"""Check for `tiering doctor` that a multi-region setup is complete: backup keys, privileges, replicas and services.

The setup is described in docs/optional/regions.md. The other regions' S3 buckets are checked in replication.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from tiering.backup import SLOT, WalServer, sources_of
from tiering.backup.api import read_strategy
from tiering.errors import TieringError
from tiering.model.backup import StoreName
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.regions import (
    TTL,
    RegionConfiguration,
    RegionLease,
    collect_status,
    find_obstacles,
    find_pairs,
    find_weak_fences,
    read_regions,
)
from tiering.settings import Settings, read_region_backup_key

_GUIDE = "See docs/optional/regions.md#set-up-your-own-servers."
_OUTAGE = "Run `tiering regions`, and read the log of `tiering guard`. See docs/runbooks/stuck-failover.md."


def check_region_setup(settings: Settings) -> Iterator[DoctorRemark]:
    """Check a multi-region setup, if another region has a database: backup keys, privileges, replicas, services."""
    regions = read_regions(settings)
    if regions is None:
        return
    others = [name for name, region in regions.places.items() if name != regions.own and region.hot_pg_url]
    if not others:
        return
    for name in others:
        yield from _check_key(settings, name)
    status = collect_status(settings, regions.policy, only=list(regions.places))
    for problem in status.problems:
        is_outage = not status.primary and problem == status.problems[0]
        verdict = DoctorVerdict.PROBLEM if is_outage else DoctorVerdict.LIMIT
        yield DoctorRemark("regions", "replicas", verdict, problem, _OUTAGE if is_outage else _GUIDE)
    lease = regions.lease()
    if lease is None:
        text = f"without the witness, no failover is possible: create .env.{regions.policy.witness}"
        yield DoctorRemark(regions.policy.witness, "witness", DoctorVerdict.PROBLEM, text, _GUIDE)
    elif status.primary:
        with suppress(TieringError):  # replication.py reports missing buckets, which the probes here would write to
            regions.require_witness()
            for name in (regions.own, *others):
                if name != status.primary and not find_pairs(regions, status.primary, name).problems:
                    yield from _check_grants(regions, lease, status.primary, name)
            yield _check_guard(lease, status.primary)
    if status.primary:
        yield from _check_fences(regions, status.primary)
    if status.primary == regions.own:
        yield from _check_archivers(settings, regions.own)


def _check_fences(regions: RegionConfiguration, primary: str) -> Iterator[DoctorRemark]:
    region = regions.places[primary]
    for store, weakness in find_weak_fences(region, region).items():
        if weakness:
            remedy = "See docs/optional/regions.md#the-fence."
            yield DoctorRemark(primary, "fence", DoctorVerdict.LIMIT, f"{store}: {weakness}", remedy)
        else:
            yield DoctorRemark(primary, "fence", DoctorVerdict.OK, f"{store} refuses connections when it is fenced")


def _check_archivers(settings: Settings, region: str) -> Iterator[DoctorRemark]:
    if StoreName.POSTGRESQL not in read_strategy(settings).streamed:
        return
    for source, url in sources_of(settings, StoreName.POSTGRESQL).items():
        slot = WalServer(url).slot(SLOT)
        if not (slot and slot.is_active):
            text = f"no archiver is streaming the WAL of postgresql/{source}"
            remedy = "Run `tiering up` or `tiering stream postgresql` here."
            yield DoctorRemark(region, "archiver", DoctorVerdict.LIMIT, text, remedy)


def _check_key(settings: Settings, region: str) -> Iterator[DoctorRemark]:
    if settings.backup_key is None:
        return
    remedy = f"Copy TIERING_BACKUP_KEY from .env to .env.{region}. Do not generate a new key."
    key = read_region_backup_key(settings, region)
    if key is None:
        text = "the region's settings file has no backup key, so after a failover it could not read or take backups"
        yield DoctorRemark(region, "key", DoctorVerdict.LIMIT, text, remedy)
    elif key != settings.backup_key:
        yield DoctorRemark(
            region, "key", DoctorVerdict.PROBLEM, "that region's backup keys differ from this region's", remedy
        )
    else:
        yield DoctorRemark(region, "key", DoctorVerdict.OK, "both regions have the same backup keys")


def _check_grants(
    regions: RegionConfiguration, lease: RegionLease, primary: str, successor: str
) -> Iterator[DoctorRemark]:
    obstacles = find_obstacles(regions.places, lease, primary, successor, is_planned=True)
    for subject, cause in obstacles:
        yield DoctorRemark(successor, "switchover", DoctorVerdict.PROBLEM, f"{subject}: {cause}", _GUIDE)
    if not obstacles:
        yield DoctorRemark(
            successor, "switchover", DoctorVerdict.OK, f"Tiering's role may block writes to the databases of {primary}"
        )


def _check_guard(lease: RegionLease, primary: str) -> DoctorRemark:
    tenure = lease.current_tenure()
    if tenure and tenure.region == primary and not tenure.is_revoked and tenure.silent_for < TTL:
        return DoctorRemark(
            primary, "guard", DoctorVerdict.OK, f"its lease was renewed {tenure.silent_for.seconds} s ago"
        )
    text = "no guard renews the region's lease, so nothing would block its writes if it became isolated"
    return DoctorRemark(primary, "guard", DoctorVerdict.LIMIT, text, f"Run `tiering guard` as a service in {primary}.")
