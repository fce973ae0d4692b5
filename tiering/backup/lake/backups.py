"""Back up and restore the S3 buckets that hold moved rows (the lake) and files.

Each backup consists of an inventory of the objects, their contents, and the location of each Iceberg table's current
metadata file (its catalog pointer).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import datetime
from functools import partial
from typing import Any, override
from urllib.parse import parse_qsl, unquote, urlsplit

from pydantic import SecretStr

from tiering.backup.catalogue import Progress, no_progress
from tiering.backup.chunk_checks import verify_changes
from tiering.backup.hints import LIST_BACKUPS_HINT, OTHER_BACKUP_HINT
from tiering.backup.interface import LATEST, Details, RestoredStore, RestoreRequest, RestoreResult, StoreBackups
from tiering.backup.lake.checks import prove_inventory
from tiering.backup.lake.inventory import LAKE, read_inventory
from tiering.backup.lake.restore import restore_in_place
from tiering.backup.lake.take import take_inventory
from tiering.backup.lake.upload import find_lost_buckets, upload_inventory
from tiering.backup.vault.opening import open_bucket
from tiering.context import load_policies
from tiering.embedded import scratch_directory, scratch_objects
from tiering.errors import AccessDenied, BadArgument, HeldError, NotFound, PermanentError, PolicyError, StoreUnavailable
from tiering.model.backup import Backup, BackupKind, BackupState, StoreName
from tiering.model.buckets import describe_location, is_s3
from tiering.model.recovery import Defect
from tiering.model.text import TimeStyle, format_time, plural
from tiering.policy.instants import parse_instant
from tiering.policy.kinds import needs_files_bucket
from tiering.settings import Settings, load_settings
from tiering.stores.ledger.lake_catalog import read_table_pointers
from tiering.stores.ledger.schema import LedgerDatabase
from tiering.stores.objects.lake_directory import LakeDirectory
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.ports import Bucket

IN_PLACE = "in-place"
REGION = "us-east-1"
_REFILLING = "refilling/"
Endpoint = tuple[str, SecretStr, SecretStr, str]
"""The URL, access key, secret key and region of an object store."""


class LakeBackups(StoreBackups):
    """Backs up and restores the S3 buckets that hold the Parquet files (the lake) and the application's files.

    A restore goes either to another object store, given as `http://access:secret@host:port`, or to `in-place`. The
    latter repairs the configured lake bucket so that it matches the Iceberg catalog.

    A target time between two backups is restored from the earlier backup. Data that was moved to S3 after that backup
    is then missing, which the queries of a disaster recovery test detect.
    """

    store = StoreName.LAKE

    @override
    def take(self, settings: Settings, url: SecretStr, kind: BackupKind, now: datetime, progress: Progress) -> Backup:
        buckets = buckets_in_use(settings)
        names = {role: bucket.bucket for role, bucket in buckets.items()}
        with closing(LedgerDatabase(settings.warm_pg_url)) as warm:
            return take_inventory(
                self.catalogue, buckets, partial(read_table_pointers, warm), now, source=self.source, names=names,
                ledger=warm, progress=progress,
            )  # fmt: skip

    @override
    def verify(self, backup: Backup, now: datetime, progress: Progress = no_progress) -> Details:
        if self.reads_all:
            return super().verify(backup, now, progress)
        with self.catalogue.record_check(backup, BackupState.VERIFIED, now) as details:
            verify_changes(self.catalogue, backup, details, self.reread_percent)
        return details

    @override
    def prove(self, backup: Backup, now: datetime, progress: Progress = no_progress) -> Details:
        """Test-restore a backup by reading its Iceberg tables from the backup repository alone.

        Reading starts at the metadata locations that the backup recorded.
        """
        with self.catalogue.record_check(backup, BackupState.PROVEN, now) as details:
            prove_inventory(
                self.catalogue, backup, details, reads_all=self.reads_all, reread_percent=self.reread_percent
            )
        return details

    @override
    def restore(self, request: RestoreRequest) -> RestoreResult:
        """Upload the backed-up S3 objects to another object store, or repair the configured lake bucket in place.

        An upload leaves existing objects unchanged and unchecked. A repair in place checks the existing objects too.
        """
        if request.into == IN_PLACE:
            if request.backup_id:
                raise BadArgument(
                    "restore",
                    f"lake {IN_PLACE}",
                    "this kind of restore searches all backups for an intact copy of each file, so you cannot choose "
                    "a backup",
                    "Leave out --backup.",
                )
            return RestoreResult(self._restore_in_place(load_settings(), request))
        endpoint = _parse_endpoint(request.into)
        at = request.now if request.to == LATEST else parse_instant(request.to)
        backup = (self.catalogue.entry(request.backup_id) if request.backup_id else self.newest_entry(at)).backup
        if backup.store is not self.store:
            raise BadArgument(
                "restore",
                backup.backup_id,
                "this backup is not a backup of the lake (the moved data on S3)",
                LIST_BACKUPS_HINT,
            )
        if (contents := self.describe_contents(request.into)) and not request.is_approved:
            hint = (
                "Choose an empty object store. To write to this one anyway, approve the recovery with --approve and "
                "--confirm."
            )
            raise HeldError("recover", self.redact(request.into), f"the destination already has {contents}", hint)
        result = upload_inventory(
            self.catalogue.vault, backup, _open_recorded_buckets(backup, endpoint), progress=request.progress
        )
        return RestoreResult(
            f"{result}, as of {format_time(backup.began_at, TimeStyle.SECOND_UTC)}", omitted=backup.omitted
        )

    @override
    def recover(self, at: datetime, place: str, *, is_approved: bool) -> RestoreResult:
        """Restore the S3 buckets as one step of a disaster recovery.

        If `place` is `in-place`, each bucket that has lost all its data is first refilled from a backup. Then every
        missing or damaged object is repaired, provided that an intact copy exists.
        """
        if place != IN_PLACE:
            return super().recover(at, place, is_approved=is_approved)
        settings = load_settings()
        refilled = self.refill_lost_buckets(settings, at)
        text = self._restore_in_place(settings, RestoreRequest(LATEST, place, at, is_approved), allow_missing=True)
        return RestoreResult(f"{refilled}; {text}" if refilled else text)

    @override
    def backup_id_for(self, at: datetime, place: str) -> str:
        # A lake in place follows the catalog, and an inventory after the target has the earlier objects too.
        return self.newest_entry(max(at, self.window().begins) if place == IN_PLACE else at).backup.backup_id

    def refill_lost_buckets(self, settings: Settings, at: datetime) -> str:
        """Restore each configured bucket that has lost all its data, and return a summary, or "" if there was none.

        The Iceberg catalog in PostgreSQL is not needed.
        """
        vault = self.catalogue.vault
        backup = self.catalogue.entry(self.backup_id_for(at, IN_PLACE)).backup
        buckets = buckets_of(settings)
        # A bucket that an interrupted upload has partly filled no longer looks lost, so the vault remembers it.
        unfinished_roles = {stat.key.removeprefix(_REFILLING) for stat in vault.list_objects(_REFILLING)}
        lost_roles = unfinished_roles.union(find_lost_buckets(read_inventory(vault, backup)[1], buckets))
        with suppress(AccessDenied, StoreUnavailable):  # a recovery kit may only be allowed to read
            for role in lost_roles - unfinished_roles:
                vault.put(_REFILLING + role, b"")
                unfinished_roles.add(role)
        result = upload_inventory(vault, backup, {role: buckets[role] for role in sorted(lost_roles)})
        vault.discard([_REFILLING + role for role in unfinished_roles])
        return f"{result} as of {format_time(backup.began_at, TimeStyle.SECOND_UTC)}" if result.objects else ""

    def _restore_in_place(self, settings: Settings, request: RestoreRequest, *, allow_missing: bool = False) -> str:
        if request.to != LATEST:
            hint = (
                "To go back to an earlier time, first restore PostgreSQL to that time. Then repeat this command "
                "with `latest`, which repairs the bucket to match the list of files in PostgreSQL."
            )
            cause = f"a restore in place supports only `{LATEST}` as its target, not {request.to!r}"
            raise BadArgument("restore", f"lake {IN_PLACE}", cause, hint)
        with closing(LedgerDatabase(settings.warm_pg_url)) as warm:
            result = restore_in_place(
                self.catalogue, warm, open_bucket(settings, settings.lake_bucket), source=self.source,
                is_approved=request.is_approved, allow_missing=allow_missing, progress=request.progress,
                scratch_dir=self.scratch_dir,
            )  # fmt: skip
        text = f"{plural(result.objects, 'object')} of {plural(result.tables, 'table')}: {result.present} intact"
        text += f", {result.from_versions} from older versions, {result.from_vault} from backups"
        return text + (f"; {result.missing} more in no backup" if result.missing else "")

    @override
    def describe_contents(self, place: str) -> str | None:
        if place == IN_PLACE:  # only missing objects are written without approval
            return None
        buckets = _open_recorded_buckets(self.newest_entry().backup, _parse_endpoint(place))
        used_buckets = [bucket.bucket for bucket in buckets.values() if _has_objects(bucket)]
        return f"buckets with objects: {', '.join(used_buckets)}" if used_buckets else None

    @override
    @contextmanager
    def restore_to_scratch(self, at: datetime) -> Iterator[RestoredStore]:
        backup = self.newest_entry(at).backup
        with ExitStack() as scratch:
            buckets: dict[str, Bucket] = {}
            facts: dict[str, Any] = {}
            names = _recorded_names(backup)
            if not is_s3(names.get(LAKE, "")):
                folder = scratch.enter_context(scratch_directory(self.scratch_dir, "tiering-scratch-"))
                lake = LakeDirectory(folder.absolute() / "lake")
                lake.initialize()
                buckets[LAKE] = lake
                facts |= {"directory": lake.bucket, "recorded_directory": names.pop(LAKE)}
            if names:
                endpoint = scratch.enter_context(scratch_objects(self.scratch_dir))
                buckets |= _open_buckets(names, (*endpoint, REGION))
                facts.update(zip(("s3_url", "s3_access_key", "s3_secret_key"), endpoint, strict=True))
            result = upload_inventory(self.catalogue.vault, backup, buckets, with_attributes=False)
            facts |= {"objects": result.objects, "bytes": result.size_bytes, "uncopied": backup.facts["uncopied_count"]}
            yield RestoredStore(self.store, self.source, backup.began_at, SecretStr(""), None, backup.backup_id, facts)

    @override
    def check(self, restored: RestoredStore) -> Sequence[Defect]:
        """Report a defect if the backup lists S3 objects that it could not copy.

        The contents of all other objects were already checked while they were restored.
        """
        _, versions = read_inventory(self.catalogue.vault, self.catalogue.entry(restored.backup_id).backup)
        missing = [version for version in versions if version.is_current and version.problem]
        if not missing:
            return ()
        text = f"the backup lacks {plural(len(missing), 'object')}, including {missing[0].key}: {missing[0].problem}"
        return (Defect("missing_object", self.subject, text),)


def buckets_of(settings: Settings) -> dict[str, Bucket]:
    """Open the lake (key "lake") and, if one is configured, the bucket for the application's files (key "files")."""
    names = {LAKE: settings.lake_bucket, "files": settings.files_bucket}
    return {role: open_bucket(settings, name) for role, name in names.items() if name}


def buckets_in_use(settings: Settings) -> dict[str, Bucket]:
    """Like `buckets_of`, but leave out a files bucket that the policy does not need, unless it exists."""
    buckets = buckets_of(settings)
    with suppress(PolicyError):  # an invalid policy file must not stop backups
        if "files" in buckets and not needs_files_bucket(load_policies(settings.policies)):
            try:
                buckets["files"].require_bucket()
            except NotFound, AccessDenied:
                del buckets["files"]
    return buckets


def _open_recorded_buckets(backup: Backup, endpoint: Endpoint) -> dict[str, Bucket]:
    """Open the buckets named in a backup at `endpoint`, keyed by role ("lake" or "files")."""
    names = _recorded_names(backup)
    if not is_s3(names.get(LAKE, "")):
        hint = f"Restore it `{IN_PLACE}`. `tiering lake move` can then move a directory to a bucket."
        cause = f"this is the backup of a lake in the {describe_location(names[LAKE])}"
        raise BadArgument("restore", backup.backup_id, cause, hint)
    return _open_buckets(names, endpoint)


def _recorded_names(backup: Backup) -> dict[str, str]:
    names: Any = backup.facts["buckets"]
    if not names:
        raise PermanentError(
            "restore", backup.backup_id, "the backup does not record the names of its buckets", OTHER_BACKUP_HINT
        )
    return dict(names)


def _open_buckets(names: Mapping[str, str], endpoint: Endpoint) -> dict[str, Bucket]:
    url, access_key, secret_key, region = endpoint
    return {role: S3Objects(url, name, access_key, secret_key, region) for role, name in names.items()}


def _has_objects(bucket: Bucket) -> bool:
    try:
        return any(True for _ in bucket.list())
    except NotFound:
        return False


def _parse_endpoint(url: str) -> Endpoint:
    if "://" not in url:
        hint = (
            f"To repair the configured bucket, give `{IN_PLACE}` as the destination. For another object store, "
            "put http://access:secret@host:port in an environment variable, and pass it as env:NAME."
        )
        raise BadArgument("restore", "lake", f"{url!r} is not the URL of an object store", hint)
    parts = urlsplit(url)
    region = dict(parse_qsl(parts.query)).get("region", REGION)
    options = "&".join(option for option in parts.query.split("&") if not option.startswith("region="))
    bare_url = parts._replace(netloc=parts.netloc.rpartition("@")[2], query=options).geturl()
    return bare_url, SecretStr(unquote(parts.username or "")), SecretStr(unquote(parts.password or "")), region
