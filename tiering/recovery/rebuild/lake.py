"""Fill the lake and files buckets of a rebuilt installation, and lock what an old inventory cannot."""

from __future__ import annotations

from datetime import datetime

from tiering import errors
from tiering.backup.catalogue import Catalogue, Progress
from tiering.backup.lake.backups import buckets_of
from tiering.backup.lake.take import LAKE, InventoryVersion, inventory
from tiering.backup.lake.upload import upload
from tiering.model import Tier
from tiering.model.backup import StoreName
from tiering.policy.spans import due
from tiering.recovery.rebuild.plan import RebuildPlan, RebuildStep
from tiering.settings import Settings
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.opening import Stores


def create_buckets(settings: Settings) -> dict[str, S3Objects]:
    """Create the lake and files buckets unless they exist, and return them by role."""
    buckets = buckets_of(settings)
    for role, bucket in buckets.items():
        if not bucket.describe_bucket()[0]:
            bucket.ensure_bucket(versioned=role != LAKE, lockable=role == LAKE)
    return buckets


def restore(catalogue: Catalogue, settings: Settings, plan: RebuildPlan, step: RebuildStep, progress: Progress) -> str:
    """Upload the objects that existed at the target, and return a summary.

    The inventory before the target lacks the objects of its last hour, so those are taken from the next inventory.
    """
    buckets = {role: bucket for role, bucket in buckets_of(settings).items() if role in plan.lost_buckets}
    backups = catalogue.backups(StoreName.LAKE, step.source)
    until = plan.target or step.at

    def existed(version: InventoryVersion) -> bool:
        return datetime.fromisoformat(version.modified_at) <= until

    later = [backup for backup in backups if backup.began_at > until][:1]
    # The later inventory goes first, because an upload never replaces an object.
    texts = [f"{upload(catalogue.vault, one, buckets, existed, progress)} from {one.backup_id}" for one in later]
    earlier = [backup for backup in backups if backup.began_at <= until][-1:]
    texts += [f"{upload(catalogue.vault, one, buckets, progress=progress)} from {one.backup_id}" for one in earlier]
    return "; ".join(texts)


def lock_by_policy(stores: Stores, catalogue: Catalogue, plan: RebuildPlan, now: datetime) -> int:
    """Lock the cold units of datasets with `lock` as a move does, unless their backup recorded their attributes.

    Returns:
        The number of objects that were locked.
    """
    datasets = [dataset for dataset in stores.policies.datasets if dataset.lock]
    step = next((step for step in plan.steps if step.store is StoreName.LAKE), None)
    if not datasets or step is None or not stores.objects.is_lockable():
        return 0
    _, versions = inventory(catalogue.vault, catalogue.usable(step.store, step.source, step.at)[-1].backup)
    unknown = {one.key for one in versions if one.bucket == LAKE and one.is_current and one.attributes is None}
    ends: dict[str, datetime] = {}
    for dataset in datasets:
        for record in stores.ledger.units(dataset.name):
            until = due(record.unit.end, dataset.policy.retention) if dataset.policy.retention else None
            if record.tier is Tier.COLD and until and until > now and (key := stores.key(record.location)) in unknown:
                ends[key] = max(until, ends.get(key, until))
    return sum(_lock(stores.objects, key, until) for key, until in ends.items())


def _lock(objects: S3Objects, key: str, until: datetime) -> bool:
    try:
        if objects.locked_until(key) is not None:
            return False
    except errors.NotFound:  # the reconcile deals with it
        return False
    objects.lock(key, until)
    return True
