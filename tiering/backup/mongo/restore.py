"""Restore MongoDB to a point in time, by loading a dump and replaying the oplog entries up to that time.

A restore selects a backup, refuses a target that it cannot reach exactly, and checks every object before it writes. It
builds new collections beside the live ones, reads all documents back, builds the indexes, and only then swaps the new
collections in. The restored server gets a new history ID (its incarnation), so that its future oplog is archived
separately from the original server's.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field, replace
from datetime import datetime
from uuid import uuid4

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue, Progress, no_progress
from tiering.backup.hints import DAMAGED_BACKUP_HINT, DAMAGED_OPLOG_HINT
from tiering.backup.interface import LATEST
from tiering.backup.mongo import replacement
from tiering.backup.mongo.dump import read_collection, verify_collection, verify_dump_oplog
from tiering.backup.mongo.mixed import MIXED, first_difference
from tiering.backup.mongo.promotions import backups_on, inherited_ends, last_successor, ranges_on, read_promotions
from tiering.backup.mongo.ranges import find_successor, range_contains, read_range
from tiering.backup.mongo.standalone import is_standalone
from tiering.backup.mongo.take import AWAITS_RESTORE, collections_of, find_lost_predecessor, time_series_of
from tiering.backup.mongo.timelines import consistent_at, read_timelines
from tiering.backup.mongo.window import read_dump_oplog
from tiering.backup.stores.mongo import layout
from tiering.backup.stores.mongo.expiry import suspend_ttl
from tiering.backup.stores.mongo.oplog import RawEntry
from tiering.backup.stores.mongo.replay import OplogReplay, ReplayRules
from tiering.backup.stores.mongo.replayable import find_replay_obstacle
from tiering.errors import (
    AlreadyExists,
    BadArgument,
    CorruptCopy,
    FingerprintMismatch,
    NotFound,
    Unsupported,
)
from tiering.model.backup import Backup, BackupState, LogRange, StoreName
from tiering.policy.instants import EXAMPLE, parse_instant
from tiering.stores.mongo.server.connection import ADMIN_DATABASE, MongoServer, OplogHistoryId, public_namespace
from tiering.stores.mongo.server.entries import (
    affected_documents,
    is_command,
    join_entries,
    merge_entries,
    raw_wall_time,
)
from tiering.stores.mongo.server.inventory import read_inventory
from tiering.stores.mongo.server.position import OplogPosition
from tiering.upgrade.readers.secantusdb_oplog import read_dialect

CAPS_VERSION_MIN = 6
"""The first MongoDB major version on which replay can lift the limits of capped collections.

MongoDB logs evictions since 5.0, and can change a capped collection's limits since 6.0.
"""


@dataclass(frozen=True, slots=True)
class OplogTarget:
    """A recovery target. With neither attribute set, it is the end of the archive.

    Attributes:
        position: the last oplog position to apply.
        time: the last write time to apply, by the server's clock.
    """

    position: OplogPosition | None = None
    time: datetime | None = None

    @classmethod
    def parse(cls, text: str) -> OplogTarget:
        """Parse `latest`, `seconds,increment` or a timestamp with time zone; raise BadArgument for anything else."""
        if text == LATEST:
            return cls()
        hint = f"Use `latest`, an oplog position such as 1795396148,12, or {EXAMPLE}."
        if "," not in text:
            return cls(time=parse_instant(text, hint))
        try:
            return cls(position=OplogPosition.parse(text))
        except ValueError:
            raise BadArgument(
                "read", repr(text), "the recovery target is not a position in MongoDB's oplog", hint
            ) from None

    def __str__(self) -> str:
        return str(self.position or (self.time and self.time.isoformat()) or LATEST)


@dataclass(frozen=True, slots=True)
class MongoRestorePlan:
    """The backup and the archived oplog that a MongoDB restore will use, selected before anything is written.

    Attributes:
        ranges: The archived oplog ranges to replay after loading the backup.
        until: The position of the last oplog entry to replay.
        until_at: When that entry was written.
        inherited: If the restore passes through failovers, the last position to replay of each earlier timeline.
    """

    backup: Backup
    ranges: tuple[LogRange, ...]
    until: OplogPosition
    until_at: datetime
    inherited: Mapping[str, OplogPosition] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class RestoredServer:
    """The result of restoring a MongoDB server.

    Attributes:
        at: The position of the last replayed oplog entry, or the end of the backup if none was replayed.
        written_at: When that entry was written, by the original server's clock.
        entries: The number of oplog entries that were replayed.
        left_out: The original server's time series collections that the backup lacks.
        untouched: The destination's own collections that were kept, because the backup cannot contain them.
        suspended_ttls: The number of TTL indexes that delete nothing, because the server is a side copy.
        backup_counts: For each collection, the number of documents at the end of the backup, plus the number that were
            deleted during the backup.
    """

    backup_id: str
    at: str
    written_at: datetime | None
    incarnation: str
    documents: int
    entries: int
    left_out: tuple[str, ...]
    untouched: tuple[str, ...]
    suspended_ttls: int
    backup_counts: Mapping[str, int]


def restore_server(
    catalogue: Catalogue,
    target: str,
    into: SecretStr,
    *,
    now: datetime,
    source: str = "main",
    is_approved: bool = False,
    backup_id: str | None = None,
    timeline: str = "",
    is_side_copy: bool = False,
    is_scratch: bool = False,
    progress: Progress = no_progress,
) -> RestoredServer:
    """Restore a MongoDB server to `target`: `latest`, an oplog position, or a timestamp with time zone.

    After an error, the server has its previous data, unless the error says otherwise. Without `backup_id`, the restore
    starts from the newest backup that ends by the target.

    `is_approved` allows deleting the data on the server. `is_side_copy` marks the server as running beside production,
    unless it has already been backed up as this source. A side copy's TTL indexes delete nothing. `is_scratch`
    means that the server is temporary, so the dump is verified while it is loaded instead of before.

    Raises:
        NotFound: The target is before the oldest backup, after the end of the archived oplog, or beyond a gap.
        HeldError: The server has collections, and deleting them was not approved.
        CorruptCopy: The backup is damaged. This is detected before anything is written, unless only replay reveals it.
        FingerprintMismatch: The documents that were read back differ from the documents that were written.
    """
    if is_scratch:
        catalogue = catalogue.for_one_check()  # the plan reads the archived oplog, and replay reads it again
    plan = plan_restore(
        catalogue, OplogTarget.parse(target), source, backup_id, progress, timeline, reads_dump=not is_scratch
    )
    backup = plan.backup
    with MongoServer(into, "restore") as server:
        incarnation = _next_incarnation(catalogue, server, plan, is_side_copy)
        rules = replay_rules(backup, server)
        with replacement.stage_restore(server, backup, incarnation, now, is_approved=is_approved) as staged:
            replay = OplogReplay(server, staged.create_collection, rules)
            load_backup(catalogue, backup, replay, progress, verifies=is_scratch)
            backup_counts = {name: content.count + replay.deletions[name] for name, content in replay.contents.items()}
            _replay_and_compare(catalogue, plan, replay, progress)
            # This precedes the index builds, because a TTL index starts to delete as soon as it exists.
            suspended_ttls = suspend_ttl(server, replay.contents) if incarnation.is_side_copy else []
            progress(0, "indexes")
            _build_indexes(replay, backup)

            progress(0, "swap")
            present = read_inventory(server)
            # A time series collection that the backup lacks, or that cannot be read, stays as it is.
            kept_series = {*present.time_series, *replay.time_series.intersection(present.namespaces)}
            replacement.require_free_names(list(map(public_namespace, replay.contents)), kept_series)
            # `stage_restore` has already stopped the backups of a server that was empty.
            if server.incarnation() != replace(incarnation, is_restoring=True):
                staged.stop_backups(incarnation, replacement.incarnation_after_abort(catalogue, server, source))
            # A backup without `admin` cannot replace the server's collections there, so those stay.
            old_shapes = [shape for shape in present.shapes if rules.has_admin or shape.database != ADMIN_DATABASE]
            old_shapes = [shape for shape in old_shapes if public_namespace(shape.namespace) not in kept_series]
            staged.swap(old_shapes, replay.contents)
            note = f"restore of {source} to {plan.until} from {backup.backup_id}"
            staged.commit(replace(incarnation, suspended_ttls=suspended_ttls), note)

    documents = sum(content.count for content in replay.contents.values())
    at = str(max(replay.at or plan.until, OplogPosition.parse(backup.ends)))
    untouched = set(present.namespaces) - {public_namespace(shape.namespace) for shape in old_shapes}
    return RestoredServer(
        backup.backup_id, at, replay.written_at, incarnation.name, documents, replay.entries,
        tuple(sorted(replay.time_series)), tuple(sorted(untouched)), len(suspended_ttls), backup_counts,
    )  # fmt: skip


def replay_rules(backup: Backup, server: MongoServer) -> ReplayRules:
    """Choose the options for replaying a backup's oplog on a server, based on both MongoDB versions.

    The options also say whether the backup includes the `admin` database, which it lacks if the backup's user may not
    read it.
    """
    versions = [int(str(facts["version"]).partition(".")[0]) for facts in (backup.facts, server.read_server_info())]
    return ReplayRules(
        has_admin=bool(backup.facts.get("has_admin")),
        lifts_caps=read_dialect(backup.facts).may_log_evictions and min(versions) >= CAPS_VERSION_MIN,
        time_series=time_series_of(backup),
    )


def _replay_and_compare(catalogue: Catalogue, plan: MongoRestorePlan, replay: OplogReplay, progress: Progress) -> None:
    for entries in read_oplog(catalogue, plan):
        replay.apply(entries, may_be_newer=False)
        progress(len(entries), "oplog")
    replay.limit_capped()
    if differences := replay.differences():
        hint = "The server lost or changed documents during the restore. Check its log."
        raise FingerprintMismatch("restore", plan.backup.source, "; ".join(differences[:5]), hint)


def _build_indexes(replay: OplogReplay, backup: Backup) -> None:
    try:
        replay.finish()
    except AlreadyExists as exc:
        if not is_standalone(backup):
            raise
        cause = (
            "a unique key passed from one document to another during the backup, so the backup contains two "
            "documents with that key"
        )
        raise CorruptCopy("restore", exc.subject, cause, "Take a new backup, or restore an earlier backup.") from None


def _next_incarnation(
    catalogue: Catalogue, server: MongoServer, plan: MongoRestorePlan, is_side_copy: bool
) -> OplogHistoryId:
    # A server that backups of this source have reached is the primary. As a side copy it would get no more of them.
    if is_side_copy and (incarnation := server.incarnation()):
        backups = catalogue.backups(StoreName.MONGODB, plan.backup.source)
        is_side_copy = incarnation.name not in {AWAITS_RESTORE, *(backup.incarnation for backup in backups)}
    fork = {"parent": plan.backup.incarnation, "position": str(plan.until), "at": plan.until_at.isoformat()}
    if plan.ranges and plan.ranges[-1].incarnation != plan.backup.incarnation:
        fork |= {"parent": plan.ranges[-1].incarnation, "ancestors": plan.backup.incarnation}
    return OplogHistoryId(uuid4().hex[:16], is_side_copy=is_side_copy, fork=fork)


def plan_restore(
    catalogue: Catalogue,
    target: OplogTarget,
    source: str,
    backup_id: str | None = None,
    progress: Progress = no_progress,
    timeline: str = "",
    *,
    reads_dump: bool = True,
) -> MongoRestorePlan:
    """Select the backup and the oplog ranges for a target, and read and check them without writing anything.

    Raises:
        NotFound: the target cannot be reached exactly.
        Unsupported: an entry before the target cannot be replayed.
        CorruptCopy: an object is damaged.
    """
    backup, timeline = _choose_backup(catalogue, target, source, backup_id, timeline)
    if is_standalone(backup):
        # A standalone server has no identity, so it is backed up even after its volume was lost.
        if target == OplogTarget() and not backup_id and (complete := find_lost_predecessor(catalogue, backup)):
            cause = f"the newest backup, {backup.backup_id}, was taken from a new and nearly empty server"
            hint = f"Choose a backup with --backup. The last backup that contains the data is {complete.backup_id}."
            raise _unreachable_error(target, source, cause, hint)
        if target not in (
            OplogTarget(),
            OplogTarget(OplogPosition.parse(backup.ends)),
            OplogTarget(time=consistent_at(backup)),
        ):
            hint = (
                f"Omit --to, and use --backup {backup.backup_id}, which ended at {consistent_at(backup).isoformat()}."
            )
            raise _unreachable_error(
                target, source, "the server was backed up without an oplog, so there is no PITR", hint
            )
        target = OplogTarget()

    inherited = {} if timeline == backup.incarnation else inherited_ends(read_promotions(catalogue, source), timeline)
    ranges, reach = _contiguous_ranges(backup, ranges_on(catalogue, backup.source, timeline, inherited), target)
    with ThreadPoolExecutor(4, "verify") as pool:
        for size_bytes in pool.map(lambda part: len(catalogue.vault.fetch(part)), backup.objects if reads_dump else ()):
            progress(size_bytes, "verify")
    longest = MongoRestorePlan(backup, tuple(ranges), target.position or reach, consistent_at(backup), inherited)
    until, until_at = _find_stop_position(catalogue, longest, target, progress)
    needed_ranges = tuple(span for span in ranges if OplogPosition.parse(span.begins) <= until)
    return MongoRestorePlan(backup, needed_ranges, until, until_at, inherited)


def _choose_backup(
    catalogue: Catalogue, target: OplogTarget, source: str, backup_id: str | None, timeline: str
) -> tuple[Backup, str]:
    """Return the backup to load, and the timeline to follow from there."""
    promotions = read_promotions(catalogue, source)
    if backup_id is not None:
        backup = catalogue.entry(backup_id).backup
        if not _ends_before_target(backup, target):
            raise _unreachable_error(target, source, f"backup {backup_id} ends at {backup.ends}, after the target")
        if timeline and not backups_on([backup], timeline, inherited_ends(promotions, timeline)):
            raise _unreachable_error(target, source, f"backup {backup_id} is on timeline {backup.incarnation}")
        return backup, timeline or backup.incarnation

    entries = catalogue.entries(StoreName.MONGODB, source)
    usable = [entry.backup for entry in entries if entry.state is not BackupState.FAILED]
    earlier = [backup for backup in usable if _ends_before_target(backup, target)]
    if not earlier:
        oldest = min((backup.ends for backup in usable), key=OplogPosition.parse, default="")
        cause = f"the oldest backup ends at {oldest}, after the target" if usable else "there is no backup"
        raise _unreachable_error(target, source, cause)

    timelines = read_timelines(catalogue, source)
    if target.position is not None and not timeline:
        # Positions are times, so two timelines have the same one only if they were archived at the same time.
        candidates = [
            backup for backup in earlier if timelines.state_of(timelines.by_name(backup.incarnation)) != "stray"
        ]
        newest = {backup.incarnation: backup for backup in candidates}.values()
        reaching = [
            backup for backup in newest if target.position < contiguous_end(backup, _logs_of(catalogue, backup))
        ]
        if len({backup.incarnation for backup in reaching}) > 1:
            raise timelines.ambiguity_error(target, "more than one timeline has this position")
        candidates = reaching or candidates or earlier
        # The position may be on a timeline that a failover has started, and precede that timeline's first backup.
        for name in () if reaching else sorted(promotions, key=lambda name: promotions[name].position, reverse=True):
            on_timeline = backups_on(earlier, name, inherited_ends(promotions, name))
            if on_timeline and promotions[name].position < target.position:
                candidates = on_timeline
                timeline = name
                break
    else:
        chosen = timelines.choose(target.time, timeline)
        is_explicit = bool(timeline)
        timeline = chosen.name
        if target.time is not None and not is_explicit:
            timeline = last_successor(promotions, timeline, target.time)
        if not (candidates := backups_on(earlier, timeline, inherited_ends(promotions, timeline))):
            cause = (
                f"the server has started another history, timeline {chosen.name}, which has no backup from before the "
                "target"
            )
            raise _unreachable_error(
                target, source, f"{cause}: {timelines}", "Take a full backup, or choose another target."
            )
    backup = max(candidates, key=lambda backup: OplogPosition.parse(backup.ends))
    return backup, timeline or backup.incarnation


def _logs_of(catalogue: Catalogue, backup: Backup) -> list[LogRange]:
    return catalogue.logs(StoreName.MONGODB, backup.source, backup.incarnation)


def _ends_before_target(backup: Backup, target: OplogTarget) -> bool:
    if target.position is not None:
        return OplogPosition.parse(backup.ends) <= target.position
    return target.time is None or consistent_at(backup) <= target.time


def contiguous_end(backup: Backup, logs: Sequence[LogRange]) -> OplogPosition:
    """Return the first oplog position after a backup that the archive does not cover."""
    reach = OplogPosition.parse(backup.ends).following
    for span in sorted(logs, key=lambda span: OplogPosition.parse(span.begins)):
        if OplogPosition.parse(span.begins) <= reach:
            reach = max(reach, OplogPosition.parse(span.ends))
    return reach


def _contiguous_ranges(
    backup: Backup, logs: Sequence[LogRange], target: OplogTarget
) -> tuple[list[LogRange], OplogPosition]:
    """Return the archived oplog ranges that follow a backup without a gap, and the position where they end.

    Raise NotFound if the recovery target lies beyond that position.
    """
    reach = OplogPosition.parse(backup.ends).following
    ranges = []
    for span in sorted(logs, key=lambda span: OplogPosition.parse(span.begins)):
        begins = OplogPosition.parse(span.begins)
        ends = OplogPosition.parse(span.ends)
        if begins > reach:
            # `latest` must not silently end at a gap. Whether a time precedes the gap is known only from the entries,
            # so `_find_stop_position` decides that.
            if target == OplogTarget() or (target.position is not None and target.position >= begins):
                cause = f"the archived oplog has a gap from {reach} to {begins}"
                hint = f"Choose a target before {reach}, or a target after the next backup."
                raise _unreachable_error(target, backup.source, cause, hint)
            break
        if ends > OplogPosition.parse(backup.ends).following:
            ranges.append(span)
            reach = max(reach, ends)
    if target.position is not None and target.position >= reach and target.position > OplogPosition.parse(backup.ends):
        cause = f"the archived oplog ends before {reach}"
        raise _unreachable_error(target, backup.source, cause, "Use `latest` to restore to the end of the archive.")
    return ranges, reach


def _find_stop_position(
    catalogue: Catalogue, longest: MongoRestorePlan, target: OplogTarget, progress: Progress
) -> tuple[OplogPosition, datetime]:
    """Scan the archived oplog for the last entry that a restore to `target` replays; return its position and time."""
    backup = longest.backup
    last = OplogPosition.parse(backup.ends)
    last_raw = b""
    ended_at = consistent_at(backup)
    for entries in read_oplog(catalogue, longest):
        progress(len(entries), "verify oplog")
        for position, raw in entries:
            if target.time is not None and (wall := raw_wall_time(raw)) is not None and wall > target.time:
                return last, (last_raw and raw_wall_time(last_raw)) or ended_at
            if cause := find_replay_obstacle(raw):
                hint = f"Choose a target up to {position.preceding}, or a target after the next backup."
                raise Unsupported("restore", f"mongodb {backup.source} to {target}", f"at {position}, {cause}", hint)
            last = position
            last_raw = raw

    # Only an entry after the target time shows that the archive has every write up to that time.
    if target.time is not None:
        raise _unreachable_error(target, backup.source, f"the archived oplog ends with {last}, before that time")
    return target.position or last, (last_raw and raw_wall_time(last_raw)) or ended_at


def read_oplog(catalogue: Catalogue, plan: MongoRestorePlan) -> Iterator[list[RawEntry]]:
    """Yield the oplog entries to replay between the end of the plan's backup and its target, without duplicates.

    Raises:
        NotFound: The archive has two histories from some position on. The entries before it are yielded first.
    """
    begins = OplogPosition.parse(plan.backup.ends)
    for group in _overlapping_groups(plan.ranges):
        parts = [(span, _read_checked_range(catalogue, span, plan)) for span in group]
        mixed_at = first_difference(parts, plan.backup)
        until = min(plan.until, mixed_at.preceding) if mixed_at else plan.until
        entries = merge_entries(data for _, data in parts)
        yield [(position, raw) for position, raw in entries if begins < position <= until]
        if until < plan.until:
            hint = (
                f"Choose a target up to {until}, or after a backup that was taken since the failover. If there is no "
                "such backup, run `tiering backup mongodb` in the primary region."
            )
            raise NotFound("restore", f"mongodb {plan.backup.source}", f"{MIXED} from {mixed_at} on", hint)


def _read_checked_range(catalogue: Catalogue, span: LogRange, plan: MongoRestorePlan) -> bytes:
    begins = OplogPosition.parse(span.begins)
    ends = OplogPosition.parse(span.ends)
    try:
        data = read_range(catalogue, span)
    except NotFound:
        # The archiver may have merged the range since it was listed. Only this range's entries are taken from the
        # merged object, so that no entry is applied twice.
        others = [other for other in plan.ranges if other.stored.name != span.stored.name]
        successor = find_successor(catalogue, span, {span.stored.name, *(other.stored.name for other in others)})
        if successor is None:
            if any(range_contains(other, span) and other.stored_at >= span.stored_at for other in others):
                # The range was listed between its merge and its deletion, so the plan has the merged range too.
                return b""
            raise
        entries = merge_entries([read_range(catalogue, successor)])
        return join_entries([entry for entry in entries if begins <= entry[0] < ends])
    if span.incarnation in plan.inherited and ends > plan.inherited[span.incarnation]:
        data = join_entries([entry for entry in merge_entries([data]) if entry[0] < ends])
    if any(not begins <= position < ends for position, _ in merge_entries([data])):
        raise CorruptCopy(
            "read",
            span.stored.name,
            "an oplog entry in this object lies outside the range of positions that the object's name states",
            DAMAGED_OPLOG_HINT,
        )
    return data


def _overlapping_groups(ranges: Sequence[LogRange]) -> Iterator[list[LogRange]]:
    group: list[LogRange] = []
    ends = OplogPosition(0, 0)
    for span in ranges:
        if group and OplogPosition.parse(span.begins) >= ends:
            yield group
            group = []
        group.append(span)
        ends = max(ends, OplogPosition.parse(span.ends))
    if group:
        yield group


def load_backup(
    catalogue: Catalogue, backup: Backup, replay: OplogReplay, progress: Progress, *, verifies: bool = False
) -> None:
    """Load the dump, and replay the oplog that was written during the dump.

    With `verifies`, both are checked against the counts and checksums that the backup recorded.
    """
    vault = catalogue.vault
    for shape in layout.shapes_from_json(vault.fetch(backup.objects[0])):
        replay.create_collection(shape)

    # A dump can have a document twice if it was deleted and inserted again during the scan. The dump's oplog then has
    # those writes, and replay gives the document its final state.
    duplicates = set()
    for collection in collections_of(backup):
        batches = verify_collection(vault, backup, collection) if verifies else read_collection(vault, collection)
        with closing(batches):  # after an error, this stops the read-ahead
            for batch in batches:
                for identity in replay.load(collection.namespace, batch):
                    duplicates.add((collection.namespace, identity))
                progress(batch.size_bytes, collection.namespace)

    begins = OplogPosition.parse(backup.begins)
    read_entries = verify_dump_oplog if verifies else read_dump_oplog
    for part in read_entries(vault, backup):
        if duplicates:
            duplicates -= affected_documents(raw for _, raw in part)
        entries = [(at, raw) for at, raw in part if at > begins or _is_repeatable(raw)]
        replay.apply(entries, may_be_newer=True)
        progress(len(part), "oplog of the dump")
    if duplicates:
        cause = (
            "the dump has duplicate documents that the oplog does not explain, so Tiering cannot tell which "
            "version is right"
        )
        raise CorruptCopy("restore", backup.backup_id, cause, DAMAGED_BACKUP_HINT)
    replay.flush()


def _is_repeatable(raw: bytes) -> bool:
    """Return whether an oplog entry is safe to replay although the dump already includes its effect."""
    return not is_command(raw, b"renameCollection") and not find_replay_obstacle(raw)


def _unreachable_error(target: OplogTarget, source: str, cause: str, hint: str = "") -> NotFound:
    hint = hint or "To list the backups and the gaps in the archive, run `tiering backups --store mongodb`."
    return NotFound("restore", f"mongodb {source} to {target}", cause, hint)
