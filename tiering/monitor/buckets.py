"""Test for `tiering doctor` that the S3 buckets support the operations that Tiering needs."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from tiering import errors
from tiering.model.buckets import server_name
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.onboarding import (
    EXPIRY_HINT,
    archiving_hint,
    describe_archiving,
    describe_expiry,
    probe_store,
    require_suitable_stores,
    used_buckets,
)
from tiering.settings import Settings
from tiering.stores.opening import Stores
from tiering.stores.owner.plan import LAKE
from tiering.stores.ports import Bucket


def check_capabilities(settings: Settings, stores: Stores, unreachable: Collection[str]) -> Iterator[DoctorRemark]:
    """Test that each S3 bucket in use supports the operations that Tiering needs, and yield the findings.

    Buckets listed in `unreachable` are skipped. Call this only if the configured PostgreSQL database is the recorded
    owner of the buckets.
    """
    for name, bucket in used_buckets(settings, stores).items():
        server = server_name(bucket.bucket)
        if server in unreachable:
            continue
        try:
            yield from _probe(server, name, bucket)
        except errors.NotFound:  # reported with the bucket's configuration
            continue
        except (errors.AccessDenied, errors.ObjectLocked) as exc:  # these may be a reader's credentials
            text = f"the test of the bucket was not completed, because `{exc.operation}` failed: {exc.cause}"
            yield DoctorRemark(server, "probe", DoctorVerdict.NOT_CHECKED, text, exc.hint)
        except errors.TieringError as exc:
            yield DoctorRemark(server, "probe", DoctorVerdict.PROBLEM, exc.cause, exc.hint)


def check_lake_directory(stores: Stores) -> Iterator[DoctorRemark]:
    """Check that the lake's directory is mounted, and that the policy asks for nothing that needs S3."""
    stores.objects.require_bucket()
    try:
        require_suitable_stores(stores, [dataset for dataset in stores.policies.datasets if dataset.is_tiered])
    except errors.Unsupported as exc:
        yield DoctorRemark(stores.lake_bucket, "lake", DoctorVerdict.PROBLEM, exc.cause, exc.hint)
    else:
        yield DoctorRemark(stores.lake_bucket, "lake", DoctorVerdict.OK, "mounted")


def _probe(server: str, name: str, bucket: Bucket) -> Iterator[DoctorRemark]:
    bucket.require_bucket()  # some stores would create it for a write
    if expiry := describe_expiry(name, bucket):
        verdict = DoctorVerdict.PROBLEM if name == LAKE else DoctorVerdict.LIMIT
        yield DoctorRemark(server, "lifecycle", verdict, expiry, EXPIRY_HINT)
    if archiving := describe_archiving(name, bucket):
        yield DoctorRemark(server, "lifecycle", DoctorVerdict.PROBLEM, archiving, archiving_hint(name))
    if not probe_store(name, bucket):
        text = "the bucket was not tested, because Object Lock would retain the test object"
        yield DoctorRemark(server, "probe", DoctorVerdict.NOT_CHECKED, text, "Run `tiering install`.")
    elif bucket.has_create_only():
        yield DoctorRemark(server, "probe", DoctorVerdict.OK, "passed")
    else:
        text = "the bucket works, but does not support create-only writes, which backups and failovers need"
        yield DoctorRemark(
            server,
            "probe",
            DoctorVerdict.LIMIT,
            text,
            "Keep the backup bucket and the witness bucket on another S3 server.",
        )
