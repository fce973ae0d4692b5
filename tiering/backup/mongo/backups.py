"""MongoDB backups: logical dumps and the archived oplog."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import override
from urllib.parse import urlsplit

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue, Progress, no_progress
from tiering.backup.interface import Details, RestoredStore, RestoreRequest, RestoreResult, StoreBackups
from tiering.backup.mongo import replacement, standalone
from tiering.backup.mongo.dump import verify_collection, verify_dump_oplog
from tiering.backup.mongo.mixed import MIXED, find_mixture
from tiering.backup.mongo.promotions import backups_on, inherited_ends, ranges_on, read_promotions
from tiering.backup.mongo.ranges import merge_horizon
from tiering.backup.mongo.restore import OplogTarget, RestoredServer, contiguous_end, plan_restore, restore_server
from tiering.backup.mongo.standalone import is_standalone
from tiering.backup.mongo.take import (
    assign_incarnation,
    collections_of,
    ensure_incarnation,
    is_awaiting_restore,
    take_mongo_backup,
    time_series_of,
)
from tiering.backup.mongo.timelines import archived_until, consistent_at, read_timelines
from tiering.backup.plan.heartbeat import validate_chain
from tiering.backup.plan.timelines import EARLIEST, NEVER, Timelines
from tiering.backup.primary import confirm_primary
from tiering.backup.source_inventory import compare_with_source
from tiering.backup.sources import sources_of
from tiering.backup.stores.mongo import layout
from tiering.backup.stores.mongo.expiry import resume_ttl
from tiering.backup.stores.mongo.staging import end_interrupted_restore, read_restore_phase
from tiering.embedded import scratch_mongo
from tiering.errors import FingerprintMismatch, PermanentError, TieringError, Unsupported
from tiering.hooks.loader import load_platform
from tiering.model.backup import Backup, BackupKind, BackupState, LogRange, StoreName
from tiering.model.recovery import Beat, Defect, Window
from tiering.model.text import TimeStyle, format_time, plural
from tiering.settings import Settings
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.server.connection import ADMIN_DATABASE, MongoServer, with_database
from tiering.stores.mongo.server.inventory import read_inventory
from tiering.stores.mongo.server.position import OplogPosition
from tiering.stores.servers.heartbeat import COLLECTION, MongoBeats
from tiering.stores.servers.schema_shapes import mongo_shape
from tiering.upgrade.readers.secantusdb_oplog import read_dialect

BEATS_MAX = 200_000
LAG_FACTOR = 4
"""How many times the usual lag limit the oplog archive may fall behind before this is reported.

An idle server writes an oplog entry only every ten seconds, and the archiver batches these entries.
"""

_INSTALL_MONGOD = "Put a mongod of the backup's version on PATH, and set TIERING_SERVERS_DIR to an empty directory."


@dataclass(frozen=True)
class MongoBackups(StoreBackups):
    """Backs up and restores one MongoDB deployment. The destination of a restore is a server URL.

    Attributes:
        scratch_server: A context manager that starts an empty temporary server under a directory, and yields its URL.
            The server must not run TTL indexes.
    """

    store = StoreName.MONGODB
    scratch_server: Callable[[Path | None], AbstractContextManager[SecretStr]] = scratch_mongo

    @override
    def take(self, settings: Settings, url: SecretStr, kind: BackupKind, now: datetime, progress: Progress) -> Backup:
        with MongoServer(url, self.source) as server:
            if standalone.lacks_oplog(server):
                return standalone.take_backup(self.catalogue, server, settings.warm_pg_url, now, progress)
        return take_mongo_backup(self.catalogue, url, self.source, now, progress)

    @override
    def verify(self, backup: Backup, now: datetime, progress: Progress = no_progress) -> Details:
        with self.catalogue.record_check(backup, BackupState.VERIFIED, now) as details:
            layout.shapes_from_json(self.catalogue.vault.fetch(backup.objects[0]))
            for collection in collections_of(backup):
                for batch in verify_collection(self.catalogue.vault, backup, collection):
                    progress(batch.size_bytes, collection.namespace)
            for entries in verify_dump_oplog(self.catalogue.vault, backup):
                progress(len(entries), "oplog of the dump")
            details.update(objects=len(backup.objects), bytes=backup.size_bytes)
        return details

    @override
    def prove(self, backup: Backup, now: datetime, progress: Progress = no_progress) -> Details:
        """Test a MongoDB backup: restore it to a temporary server, and replay the oplog up to its end or first gap.

        Every document is read back, and the indexes are built. The heartbeat records that Tiering writes every second
        must have no gap. For TradingAgents-CN, the archived documents that the restored database refers to must exist.
        """
        platform = load_platform()  # inside the check, its error would mark a good backup as FAILED
        with (
            self.catalogue.record_check(backup, BackupState.PROVEN, now) as details,
            self.scratch_server(self.scratch_dir) as url,
        ):
            with _unsupported_on_other_version(backup, url):
                reach = self._reach(backup, self.catalogue.logs(self.store, backup.source, backup.incarnation))
                result = restore_server(
                    self.catalogue, str(max(OplogPosition.parse(backup.ends), reach.preceding)), url, now=now,
                    source=backup.source, backup_id=backup.backup_id, is_scratch=True, progress=progress,
                )  # fmt: skip
            details.update(compare_with_source(self.catalogue.vault, backup, result.backup_counts, "document"))
            platform.verify_restored_mongo(url, backup.backup_id, now)
            details.update(
                at=result.at, documents=result.documents, entries=result.entries, beats=_check_heartbeats(url)
            )
        return details

    @override
    def restore(self, request: RestoreRequest) -> RestoreResult:
        result = restore_server(
            self.catalogue, request.to, SecretStr(request.into), now=request.now, source=self.source,
            is_approved=request.is_approved, backup_id=request.backup_id, timeline=self.timeline,
            is_side_copy=request.is_side_copy, progress=request.progress,
        )  # fmt: skip
        documents = plural(result.documents, "document")
        entries = plural(result.entries, "oplog entry", "oplog entries")
        if is_standalone(self.catalogue.entry(result.backup_id).backup):
            summary = f"{documents} from {result.backup_id}, which has no oplog"
        else:
            summary = f"{documents} as of {result.at}, from {result.backup_id} and {entries}"
        remarks = _remarks_on(result, self.source)
        backup = self.catalogue.entry(result.backup_id).backup
        # A collection that the oplog has created in a format that cannot be restored is not in the backup's list.
        omitted = (*backup.omitted, *sorted(set(result.left_out) - set(time_series_of(backup))))
        return RestoreResult("; ".join([summary, "every document was read back", *remarks]), omitted=omitted)

    @override
    def backup_id_for(self, at: datetime, place: str) -> str:
        return self._backup_for(at).backup_id

    def _backup_for(self, at: datetime) -> Backup:
        target = OplogTarget.parse(self._recovery_target(at))
        return plan_restore(self.catalogue, target, self.source, timeline=self.timeline, reads_dump=False).backup

    @override
    def check_recovery(self, at: datetime, place: str) -> list[str]:
        backup = self._backup_for(at)
        with MongoServer(SecretStr(place), "destination MongoDB") as server:
            present = read_inventory(server)
            if present.namespaces and not read_restore_phase(server):  # the leftovers of a restore are dropped first
                replacement.require_space(server, backup)
        warnings = []
        if names := sorted({*present.time_series, *time_series_of(backup)}):
            warnings.append(f"these time series collections are neither restored nor changed: {', '.join(names)}.")
        if not backup.facts.get("has_admin") and any(shape.database == ADMIN_DATABASE for shape in present.shapes):
            warnings.append(f"{backup.backup_id} lacks the database admin, whose collections stay as they are.")
        return warnings

    @override
    def recover(self, at: datetime, place: str, *, is_approved: bool) -> RestoreResult:
        return self.restore(RestoreRequest(self._recovery_target(at), place, at, is_approved))

    def _recovery_target(self, at: datetime) -> str:
        """Convert the time `at` to the target of a MongoDB restore, which is either an oplog position or a timestamp.

        If `at` is exactly the end of a backup, the target is that backup's oplog position, which can be reached without
        the archived oplog. If the last backup before `at` has no oplog, the target is also that backup's position,
        because no later state can be restored.
        """
        backups = [entry.backup for entry in self.catalogue.usable_entries(self.store, self.source)]
        earlier_backups = [backup for backup in reversed(backups) if consistent_at(backup) <= at]
        last = max(earlier_backups, key=consistent_at, default=None)
        if last and (consistent_at(last) == at or is_standalone(last)):
            return last.ends
        return at.isoformat()

    @override
    def describe_contents(self, place: str) -> str | None:
        with MongoServer(SecretStr(place), "destination MongoDB") as server:
            return replacement.describe_server_contents(server)

    @override
    def redact(self, place: str) -> str:
        return f"mongodb://{urlsplit(place).netloc.rpartition('@')[2]}"

    @override
    @contextmanager
    def restore_to_scratch(self, at: datetime) -> Iterator[RestoredStore]:
        with self.scratch_server(self.scratch_dir) as url:
            result = restore_server(
                self.catalogue, self._recovery_target(at), url, now=at, source=self.source, is_scratch=True
            )
            facts = {"documents": result.documents, "entries": result.entries, "position": result.at}
            facts |= {"written_at": result.written_at, "backup_counts": result.backup_counts}
            backup = self.catalogue.entry(result.backup_id).backup
            # A dump without an oplog is certain to have only the writes from before its start.
            complete_at = backup.began_at if is_standalone(backup) else at
            remarks = list(_describe_omissions(result))
            yield RestoredStore(
                self.store, self.source, complete_at, url, None, result.backup_id, facts, remarks=remarks
            )

    @override
    def check(self, restored: RestoredStore) -> Sequence[Defect]:
        """Report a defect if the number of documents has changed since the restore, as it would if TTL indexes ran."""
        with MongoServer(restored.url, "restored MongoDB") as server:
            collections = [shape.namespace for shape in read_inventory(server).shapes if shape.kind == "collection"]
            count = sum(server.collection(namespace).count_documents({}) for namespace in collections)
        if count == (expected := restored.facts["documents"]):
            return ()
        return (Defect("ttl_deletion", self.subject, f"found {plural(count, 'document')} of {expected} restored"),)

    @override
    def heartbeats(self, restored: RestoredStore, site: Mapping[str, str]) -> list[Beat] | None:
        with _connect(restored.url, site.get("hot_mongo", "trading")) as documents:
            return MongoBeats(self.subject, documents).read(BEATS_MAX)

    @override
    def shapes(self, restored: RestoredStore, site: Mapping[str, str]) -> Mapping[str, Mapping[str, str]]:
        shapes = {}
        for name in {site[key] for key in ("hot_mongo", "warm_mongo") if site.get(key)}:
            with _connect(restored.url, name) as documents:
                shapes[f"mongodb/{name}"] = mongo_shape(documents)
        return shapes

    @override
    def window(self) -> Window:
        """Return the period to which MongoDB can be restored.

        The period starts at the end of the oldest backup, and ends at the last operation that replaying the archived
        oplog can reach.
        """
        entries = self.catalogue.usable_entries(self.store, self.source)
        timelines = self.timelines()
        if is_standalone(entries[-1].backup):
            moments = tuple(sorted(consistent_at(entry.backup) for entry in entries if is_standalone(entry.backup)))
            return Window(self.store, self.source, moments[0], moments[-1], moments)

        strays = {timeline.name for timeline in timelines.all if timelines.state_of(timeline) == "stray"}
        backups = sorted((entry.backup for entry in entries), key=consistent_at)
        backups = [backup for backup in backups if backup.incarnation not in strays] or backups
        logs = defaultdict[str, list[LogRange]](list)
        for span in self.catalogue.logs(self.store, self.source):
            logs[span.incarnation].append(span)

        promotions = read_promotions(self.catalogue, self.source)
        bases = {}
        for name in {backup.incarnation for backup in backups} | (promotions.keys() & logs.keys()):
            inherited = inherited_ends(promotions, name)
            usable = backups_on(backups, name, inherited)
            own_count = sum(backup.incarnation == name for backup in usable)
            bases[name] = usable[-own_count - 1 :]
            if inherited:
                logs[name] = ranges_on(self.catalogue, self.source, name, inherited)

        # Where the oplog does not connect two backups, no time from the gap to the newer backup is recoverable.
        holes = list(timelines.unrecoverable_intervals())
        for name, usable in bases.items():
            if name in promotions and usable and usable[0].incarnation == name:
                holes.append((promotions[name].forked_at, consistent_at(usable[0])))
            for older, newer in pairwise(usable):
                if (reach := self._reach(older, logs[name])) <= OplogPosition.parse(newer.ends):
                    holes.append((self._latest_time(older, _ranges_before(logs[name], reach)), consistent_at(newer)))

        current = timelines.current
        on_timeline = bases.get(current.name, []) if current else backups
        newest = (on_timeline or backups)[-1]
        newest_logs = logs[current.name if current and on_timeline else newest.incarnation]
        reach = self._reach(newest, newest_logs)
        reachable = _ranges_before(newest_logs, reach)
        has_gap = len(reachable) < len(newest_logs)
        return Window(
            self.store,
            self.source,
            consistent_at(backups[0]),
            self._latest_time(newest, reachable),
            gap=f"the archived oplog has a gap at {reach}, and no later backup" if has_gap else "",
            holes=tuple(sorted(holes)),
            abandoned=timelines.abandoned_intervals(current) if on_timeline else ((EARLIEST, NEVER),),
            timelines=str(timelines) if len(timelines.all) > 1 else "",
        )

    def _reach(self, backup: Backup, ranges: Sequence[LogRange]) -> OplogPosition:
        """Return the first oplog position that cannot be restored from a backup and these ranges."""
        reach = contiguous_end(backup, ranges)
        return min(reach, find_mixture(self.catalogue, ranges, backup) or reach)

    def _latest_time(self, backup: Backup, ranges: Sequence[LogRange]) -> datetime:
        """Return the latest time that is recoverable from a backup and these oplog ranges."""
        later_ranges = [
            span for span in ranges if OplogPosition.parse(span.ends) > OplogPosition.parse(backup.ends).following
        ]
        return max([consistent_at(backup), *archived_until(self.catalogue, later_ranges)])

    @override
    def timelines(self) -> Timelines:
        return read_timelines(self.catalogue, self.source)

    @override
    def make_primary(self, url: SecretStr) -> None:
        with MongoServer(url, self.source) as server:
            if (incarnation := server.incarnation()) and incarnation.is_side_copy:
                resume_ttl(server, incarnation.suspended_ttls)  # first, so that a retry still has the list
                primary = replace(incarnation, is_side_copy=False, suspended_ttls=[])
                server.record_incarnation(primary, note="it replaced the primary", now=datetime.now(UTC))
            if not standalone.lacks_oplog(server):
                assign_incarnation(server, datetime.now(UTC))
                name = ensure_incarnation(self.catalogue, server, self.source, datetime.now(UTC)).name
                confirm_primary(self.catalogue, self.store, self.source, name)

    @override
    def find_gaps(self, newest: Backup) -> list[str]:
        if self.timeline not in ("", newest.incarnation):
            backups = self.catalogue.backups(self.store, self.source)
            on_timeline = [backup for backup in backups if backup.incarnation == self.timeline]
            if not on_timeline:
                return [f"a new full backup is needed: timeline {self.timeline} has no backup"]
            newest = on_timeline[-1]
        ranges = self.catalogue.logs(self.store, self.source, newest.incarnation)
        if mixed_at := find_mixture(self.catalogue, ranges, newest):
            return [f"a new full backup is needed: {MIXED} from {mixed_at} on"]
        return _describe_first_gap(newest, ranges)

    @override
    def check_archive(self, newest: Backup, url: SecretStr, now: datetime, max_lag: timedelta) -> list[str]:
        if is_standalone(newest):
            return []
        since = (0, str(OplogPosition.parse(newest.ends).following))
        logs = self.catalogue.poll_covered_ranges(self.store, self.source, newest.incarnation, since, merge_horizon)
        stored_at = max((log.stored_at for log in logs), default=newest.ended_at)
        is_late = now - stored_at > max_lag * LAG_FACTOR
        problems = [f"nothing has been archived since {format_time(stored_at, TimeStyle.SECOND)}"] if is_late else []
        return _describe_first_gap(newest, logs) + problems


def find_empty_mongo_sources(settings: Settings, catalogue: Catalogue) -> list[str]:
    """List the reachable MongoDB servers that are new replica sets and do not have the backed-up data yet."""
    sources = []
    for source, url in sources_of(settings, StoreName.MONGODB).items():
        with suppress(TieringError), MongoServer(url, source) as server:
            if is_awaiting_restore(catalogue, server, source):
                sources.append(source)
    return sources


def abort_restore(url: SecretStr, now: datetime) -> str:
    """Undo an unfinished restore on a MongoDB server, and describe the server's resulting state.

    This needs neither the backup repository nor its encryption key.
    """
    with MongoServer(url, "destination MongoDB") as server:
        return replacement.describe_ended_restore(end_interrupted_restore(server, now))


def _ranges_before(ranges: Sequence[LogRange], position: OplogPosition) -> list[LogRange]:
    return [span for span in ranges if OplogPosition.parse(span.ends) <= position]


def _describe_first_gap(backup: Backup, logs: Sequence[LogRange]) -> list[str]:
    reach = contiguous_end(backup, logs)
    later_ranges = [log for log in logs if OplogPosition.parse(log.begins) > reach]
    return [f"{reach} to {later_ranges[0].begins}"] if later_ranges else []


def _describe_omissions(result: RestoredServer) -> Iterator[str]:
    yield "users, roles and server settings are not restored: the destination needs its own"
    if result.left_out:
        yield f"NOT restored, because the backup lacks these time series collections: {', '.join(result.left_out)}"


def _remarks_on(result: RestoredServer, source: str) -> Iterator[str]:
    yield from _describe_omissions(result)
    if result.untouched:
        yield f"left as they were: {', '.join(result.untouched)}"
    if result.suspended_ttls:
        yield (
            f"this copy's {plural(result.suspended_ttls, 'TTL index', 'TTL indexes')} will delete nothing, until you "
            f"make it production with `tiering backup mongodb --primary --source {source}`"
        )


@contextmanager
def _unsupported_on_other_version(backup: Backup, url: SecretStr) -> Iterator[None]:
    """Convert a test restore's data errors to Unsupported if the test server's version differs from the source's.

    Another version may reject or alter valid data, which must not mark the backup as FAILED.
    """
    try:
        yield
    except (PermanentError, FingerprintMismatch) as exc:
        with MongoServer(url, "scratch") as server:
            scratch = read_dialect(server.read_server_info()).product
        original = read_dialect(backup.facts)
        # Subclasses such as NotFound name a cause that does not depend on the server's version.
        if scratch == original.product or type(exc) not in (PermanentError, FingerprintMismatch):
            raise
        cause = (
            f"the backup was taken from {original.product}, and {scratch} cannot store its data in the test restore: "
            f"{exc.subject}: {exc.cause}"
        )
        raise Unsupported("prove", backup.backup_id, cause, original.remedy or _INSTALL_MONGOD) from exc


def _check_heartbeats(url: SecretStr) -> int:
    """Check that the heartbeat records in a restored MongoDB have no gaps, and return how many there are.

    Tiering writes a heartbeat every second, so a gap means that the restore has lost writes.
    """
    count = 0
    with MongoServer(url, "scratch") as server:
        databases = [shape.database for shape in read_inventory(server).shapes if shape.name == COLLECTION]
    for database in databases:
        with _connect(url, database) as documents:
            beats = MongoBeats(f"mongodb/{database}", documents).read(BEATS_MAX)
        if beats and (problem := validate_chain(f"mongodb/{database}", beats).problem):
            hint = "The backup is inconsistent, or the oplog has a gap. Take a new full backup."
            raise FingerprintMismatch("prove", f"heartbeat of {database}", problem, hint)
        count += len(beats)
    return count


def _connect(url: SecretStr, database: str) -> closing[MongoDatabase]:
    return closing(MongoDatabase(with_database(url, database), "restored MongoDB"))
