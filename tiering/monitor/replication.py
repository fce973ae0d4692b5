"""Check the replication setup for `tiering doctor`.

One check is that Patroni keeps Tiering's replication slot. The other checks cover the S3 buckets in other regions: the
buckets that receive mirrored data, and the bucket that records which region is the primary (the witness).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, suppress

from pydantic import SecretStr

from tiering import errors
from tiering.backup import SLOT, sources_of
from tiering.backup.api import read_strategy
from tiering.model.backup import StoreName
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.regions import find_pairs, read_regions
from tiering.settings import Settings
from tiering.stores.operators.patroni import Patroni, open_patroni
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.standby import has_patroni


def check_replication(settings: Settings) -> Iterator[DoctorRemark]:
    """Check that Patroni keeps Tiering's replication slot, and check the other regions' buckets, if configured.

    This writes a small test object to the witness bucket, which records the primary region.
    """
    if StoreName.POSTGRESQL in read_strategy(settings).streamed:
        for source, url in sources_of(settings, StoreName.POSTGRESQL).items():
            yield from _check_patroni(f"postgresql/{source}", url, open_patroni(settings, source))
    if (regions := read_regions(settings)) is None:
        return
    if lease := regions.lease():
        try:
            regions.require_witness()
            lease.require_exclusive()
            yield DoctorRemark(regions.policy.witness, "witness", DoctorVerdict.OK, "it enforces conditional writes")
            if obstacle := lease.read_fencing_obstacle():
                remedy = (
                    "Correct this problem. Until then, a failover asks you to confirm that the old primary is stopped."
                )
                yield DoctorRemark("regions", "fence", DoctorVerdict.PROBLEM, obstacle, remedy)
        except errors.TieringError as exc:
            yield DoctorRemark(regions.policy.witness, "witness", DoctorVerdict.PROBLEM, exc.cause, exc.hint)
    for region in (name for name in regions.places if name != regions.own):
        pairs = find_pairs(regions, regions.own, region)
        for name, error in pairs.problems.items():
            yield DoctorRemark(
                region, "mirror", DoctorVerdict.PROBLEM, f"no mirror of the {name}: {error.cause}", error.hint
            )
        yield from (DoctorRemark(region, "mirror", DoctorVerdict.LIMIT, warning) for warning in pairs.warnings)


def _check_patroni(name: str, url: SecretStr, patroni: Patroni | None) -> Iterator[DoctorRemark]:
    text = f"Patroni drops the replication slot {SLOT} at a restart or failover, which can leave a gap in PITR"
    if patroni is None:
        with suppress(errors.TieringError), closing(Postgres(url, name)) as database:  # the server's check reports it
            if has_patroni(database):
                remedy = "Set TIERING_HOT_PATRONI_URL (or _WARM_): the WAL archiver then declares the slot."
                yield DoctorRemark(name, "slot", DoctorVerdict.LIMIT, f"unless it is declared, {text}", remedy)
        return
    try:
        if patroni.keeps_slot(SLOT):
            yield DoctorRemark(name, "slot", DoctorVerdict.OK, f"Patroni keeps the replication slot {SLOT}")
        else:
            remedy = "Start or restart the WAL archiver, which declares the slot. Patroni's use_slots must be on."
            yield DoctorRemark(name, "slot", DoctorVerdict.LIMIT, text, remedy)
    except errors.TieringError as exc:
        yield DoctorRemark(name, "slot", DoctorVerdict.LIMIT, f"Patroni: {exc.cause}", exc.hint)
