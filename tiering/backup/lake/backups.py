"""Backups of the lake: which objects its catalog points to, and their bytes."""

from __future__ import annotations

from contextlib import closing
from datetime import datetime
from functools import partial
from pathlib import Path

from pydantic import SecretStr
from typing_extensions import override

from tiering import errors
from tiering.backup.catalogue import Catalogue, Progress
from tiering.backup.lake import restore as restoration
from tiering.backup.lake.recover import LakeRecoverer
from tiering.backup.lake.take import backup as take_backup
from tiering.backup.port import IN_PLACE, LATEST, RestoreOrder, StoreBackups
from tiering.backup.stores.lake import pointers
from tiering.backup.vault.opening import bucket_of
from tiering.embedded.scratch.servers import scratch_objects
from tiering.model.backup import Backup, BackupKind
from tiering.policy.instants import parse_instant
from tiering.settings import Settings
from tiering.stores.postgres.connection import Postgres


class LakeBackups(StoreBackups):
    """Inventories of what the catalog points to, with the objects' bytes."""

    @override
    def take(
        self, settings: Settings, catalogue: Catalogue, source: str, url: SecretStr, kind: BackupKind, now: datetime,
        progress: Progress,
    ) -> Backup:  # fmt: skip
        names = {"lake": settings.lake_bucket, "files": settings.files_bucket}
        buckets = {role: bucket_of(settings, name) for role, name in names.items()}
        with closing(Postgres(settings.warm_pg_url, "warm PostgreSQL")) as warm:
            return take_backup(
                catalogue, buckets, partial(pointers, warm), now, source=source, names=names, progress=progress
            )

    @override
    def verify(self, catalogue: Catalogue, backup: Backup, now: datetime, progress: Progress) -> None:
        restoration.verify(catalogue, backup, now)

    @override
    def prove(
        self, catalogue: Catalogue, backup: Backup, now: datetime, scratch_dir: Path | None, progress: Progress
    ) -> None:
        restoration.prove(catalogue, backup, now)

    @override
    def restore(self, settings: Settings, catalogue: Catalogue, order: RestoreOrder) -> str:
        """Bring the buckets of a moment to another object store, or the settings' bucket to its catalog."""
        if order.into == IN_PLACE:
            return _restore_in_place(settings, catalogue, order)
        if "://" not in order.into:
            hint = f"Write http://access:secret@host:port (as env:NAME of it), or {IN_PLACE}."
            raise errors.BadArgument("restore", "lake", f"{order.into!r} is no object store", hint)
        moment = order.now if order.to == LATEST else parse_instant(order.to)
        recoverer = self.recoverer(catalogue, order.source, settings.scratch_dir)
        return recoverer.recover(moment, order.into, is_approved=order.is_approved)

    @override
    def recoverer(self, catalogue: Catalogue, source: str, scratch_dir: Path | None) -> LakeRecoverer:
        return LakeRecoverer(catalogue, source, partial(scratch_objects, scratch_dir))


def _restore_in_place(settings: Settings, catalogue: Catalogue, order: RestoreOrder) -> str:
    if order.to != LATEST:
        hint = "Restore PostgreSQL to the moment first: the bucket follows its catalog."
        cause = f"{order.to!r}: in place there is only `{LATEST}`"
        raise errors.BadArgument("restore", f"lake {IN_PLACE}", cause, hint)
    with closing(Postgres(settings.warm_pg_url, "warm PostgreSQL")) as warm:
        restored = restoration.restore(
            catalogue, warm, bucket_of(settings, settings.lake_bucket), source=order.source,
            is_approved=order.is_approved, progress=order.progress,
        )  # fmt: skip
    text = f"{restored.objects} objects of {restored.tables} tables: {restored.present} were right"
    return f"{text}, {restored.from_versions} from older versions, {restored.from_vault} from backups"
