"""Restore MongoDB to an exact moment: a full backup, its own oplog, and the archived oplog up to a target.

Order: choose, refuse what cannot be exact, read and check every object, only then write; read everything back; build
indexes; name a new history (incarnation), so that what is archived from now on never mixes with what was before.

Does not: choose a server or ask a person; that is the caller's.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime
from uuid import uuid4

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue, Progress, no_progress
from tiering.backup.interface import LATEST
from tiering.backup.mongo.take import collections_of
from tiering.backup.mongo.window import read_window
from tiering.backup.stores.mongo import layout as mongo_layout
from tiering.backup.stores.mongo.oplog import RawEntry
from tiering.backup.stores.mongo.replay import Replay
from tiering.errors import BadArgument, CorruptCopy, FingerprintMismatch, HeldError, NotFound
from tiering.model.backup import Backup, BackupState, LogRange, StoreName
from tiering.policy.instants import EXAMPLE, parse_instant
from tiering.stores.limits import LOG_RATIO_MAX
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.mongo.server.dump import clear
from tiering.stores.mongo.server.entries import Position, is_command, joined, merged, touched, wall_of_raw


@dataclass(frozen=True, slots=True)
class Target:
    """A moment to restore to: at most one is given; none means the latest that is archived.

    Attributes:
        position: everything up to this position, that one included.
        time: everything written up to this instant, by the server's clock.
    """

    position: Position | None = None
    time: datetime | None = None

    @classmethod
    def parse(cls, text: str) -> Target:
        """Read `latest`, `seconds,increment` or an instant with its time zone.

        Raises:
            BadArgument: it is none of these.
        """
        if text == LATEST:
            return cls()
        hint = f"Write latest, 1795396148,12, or {EXAMPLE}."
        if "," not in text:
            return cls(time=parse_instant(text, hint))
        try:
            return cls(position=Position.parse(text))
        except ValueError:
            raise BadArgument("read", repr(text), "it is no position in MongoDB's oplog", hint) from None

    def __str__(self) -> str:
        return str(self.position or (self.time and self.time.isoformat()) or LATEST)


@dataclass(frozen=True, slots=True)
class Plan:
    """What a restore will do, before anything is written.

    Attributes:
        ranges: of the archived oplog to carry out then.
        until: the last position that is carried out.
    """

    backup: Backup
    ranges: tuple[LogRange, ...]
    until: Position


@dataclass(frozen=True, slots=True)
class Restored:
    """What a restore did.

    Attributes:
        at: the last position carried out, or the backup's end.
        written_at: when that was written, by the server's clock then.
        entries: of oplogs carried out.
    """

    backup_id: str
    at: str
    written_at: datetime | None
    incarnation: str
    documents: int
    entries: int


def restore(
    catalogue: Catalogue,
    target: str,
    into: SecretStr,
    *,
    now: datetime,
    source: str = "main",
    is_approved: bool = False,
    backup_id: str | None = None,
    progress: Progress = no_progress,
) -> Restored:
    """Bring a server to a moment of the past, exactly.

    `target` is `latest`, `seconds,increment`, or an instant with time zone. `is_approved`: a person agreed that what is
    on the server is destroyed. Without `backup_id` it begins with the newest backup that fits.

    Raises:
        NotFound: no backup leads there, the target lies behind the archive's end, or before a gap's other side.
        HeldError: there are documents on the server, and nobody approved.
        CorruptCopy: an object or the log is not what was stored; before anything was written, but for what only
            carrying out the log shows.
        FingerprintMismatch: the server does not hold what was written to it.
    """
    plan = prepare(catalogue, Target.parse(target), source, backup_id, progress)
    with MongoServer(into, "restore") as server:
        clear_server(server, is_approved)
        name = uuid4().hex[:16]
        note = f"restore of {source} to {plan.until} from {plan.backup.backup_id}"
        server.name_incarnation(name, is_restoring=True, note=note, now=now)
        replay = Replay(server)
        load_backup(catalogue, plan.backup, replay, progress)
        for entries in read_log(catalogue, plan):
            replay.apply(entries, may_be_newer=False)
            progress(len(entries), "oplog")
        replay.flush()
        if differences := replay.differences():
            hint = "The server lost or changed documents while it was restored; look at its log. Do not use it."
            raise FingerprintMismatch("restore", source, "; ".join(differences[:5]), hint)
        progress(0, "indexes")
        replay.finish()
        server.name_incarnation(name, is_restoring=False, note=note, now=now)
    documents = sum(content.count for content in replay.contents.values())
    at = max(replay.at or plan.until, Position.parse(plan.backup.ends))
    return Restored(plan.backup.backup_id, str(at), replay.written_at, name, documents, replay.entries)


def prepare(
    catalogue: Catalogue,
    target: Target,
    source: str,
    backup_id: str | None = None,
    progress: Progress = no_progress,
) -> Plan:
    """Choose what leads to a target, and read and check all of it; write nothing.

    Raises:
        NotFound: nothing leads there exactly; the reason says why.
        CorruptCopy: an object is not what was stored.
    """
    backup = _choose(catalogue, target, source, backup_id)
    logs = catalogue.logs(StoreName.MONGODB, source, backup.incarnation)
    if target == Target() and backup_id is None:
        _refuse_other_history(catalogue, backup, logs)
    ranges, reach = _reach(backup, logs, target)
    with ThreadPoolExecutor(4, "verify") as pool:
        for size_bytes in pool.map(lambda part: len(catalogue.vault.fetch(part)), backup.objects):
            progress(size_bytes, "verify")
    until = _last(catalogue, backup, ranges, reach, target, progress)
    kept = tuple(span for span in ranges if Position.parse(span.begins) <= until)
    return Plan(backup, kept, until)


def _choose(catalogue: Catalogue, target: Target, source: str, backup_id: str | None) -> Backup:
    if backup_id is not None:
        backup = catalogue.entry(backup_id).backup
        if not _is_before(backup, target):
            raise _no_way(target, source, f"backup {backup_id} ends at {backup.ends}, after the target")
        return backup
    entries = catalogue.entries(StoreName.MONGODB, source)
    usable = [entry.backup for entry in entries if entry.state is not BackupState.FAILED]
    fitting = [backup for backup in usable if _is_before(backup, target)]
    if not fitting:
        oldest = min((backup.ends for backup in usable), key=Position.parse, default="")
        cause = f"the oldest backup ends at {oldest}, after the target" if usable else "there is no backup"
        raise _no_way(target, source, cause)
    return max(fitting, key=lambda backup: Position.parse(backup.ends))


def _is_before(backup: Backup, target: Target) -> bool:
    if target.position is not None:
        return Position.parse(backup.ends) <= target.position
    return target.time is None or ends_wall(backup) <= target.time


def ends_wall(backup: Backup) -> datetime:
    """Return the time at which a backup is consistent, by the server's clock."""
    return datetime.fromisoformat(str(backup.facts["ends_wall"]))


def _refuse_other_history(catalogue: Catalogue, backup: Backup, logs: Sequence[LogRange]) -> None:
    """Refuse `latest` where the newest history has no backup: its archived oplog has nothing to begin from."""
    every = catalogue.logs(StoreName.MONGODB, backup.source)
    newest = max((span.stored_at for span in logs), default=backup.ended_at)
    others = [span for span in every if span.incarnation != backup.incarnation and span.stored_at > newest]
    if others:
        cause = f"the server has another history since ({others[-1].incarnation}), of which there is no backup yet"
        raise _no_way(Target(), backup.source, cause, "Take a full backup; or name the moment you want.")


def reach_of(backup: Backup, logs: Sequence[LogRange]) -> Position:
    """Return the position up to which the archive leads from a backup without a hole, that one excluded."""
    reach = Position.parse(backup.ends).following
    for span in sorted(logs, key=lambda span: Position.parse(span.begins)):
        if Position.parse(span.begins) <= reach:
            reach = max(reach, Position.parse(span.ends))
    return reach


def _reach(backup: Backup, logs: Sequence[LogRange], target: Target) -> tuple[list[LogRange], Position]:
    """Follow the ranges from a backup on as far as they touch; refuse if that is not as far as the target."""
    reach, ranges = Position.parse(backup.ends).following, []
    for span in sorted(logs, key=lambda span: Position.parse(span.begins)):
        begins, ends = Position.parse(span.begins), Position.parse(span.ends)
        if begins > reach:
            if target == Target() or (target.position is not None and target.position >= begins):
                cause = f"the archived oplog has a gap from {reach} to {begins}"
                raise _no_way(target, backup.source, cause, f"Before it, the last is {reach}; after it, a backup.")
            break
        if ends > Position.parse(backup.ends):
            ranges.append(span)
            reach = max(reach, ends)
    if target.position is not None and target.position >= reach and target.position > Position.parse(backup.ends):
        raise _no_way(
            target, backup.source, f"the archived oplog ends before {reach}", "`latest` is the last there is."
        )
    return ranges, reach


def _last(
    catalogue: Catalogue,
    backup: Backup,
    ranges: list[LogRange],
    reach: Position,
    target: Target,
    progress: Progress,
) -> Position:
    """Read the ranges through, and find the last position to carry out."""
    last = Position.parse(backup.ends)
    is_passed = False
    for entries in read_log(catalogue, Plan(backup, tuple(ranges), target.position or reach)):
        progress(len(entries), "verify oplog")
        for position, raw in entries:
            wall = wall_of_raw(raw) if target.time is not None else None
            if target.time is not None and wall is not None and wall > target.time:
                is_passed = True
                break
            last = position
        if is_passed:
            break
    if target.time is not None and not is_passed:
        raise _no_way(target, backup.source, f"the archived oplog ends with {last}, before that instant")
    return target.position or last


def read_log(catalogue: Catalogue, plan: Plan) -> Iterator[list[RawEntry]]:
    """Read a plan's entries behind its backup, in order; ranges that overlap are read together."""
    begins = Position.parse(plan.backup.ends)
    for cluster in _clusters(plan.ranges):
        entries = merged([_checked(catalogue, span, plan) for span in cluster])
        yield [(position, raw) for position, raw in entries if begins < position <= plan.until]


def read_range(catalogue: Catalogue, span: LogRange) -> bytes:
    """Read the raw entries of an archived oplog range."""
    return catalogue.vault.read(span.stored.name, ratio=LOG_RATIO_MAX)


def read_newest(catalogue: Catalogue, ranges: Sequence[LogRange]) -> list[RawEntry]:
    """Read the newest range of those that were listed; if it was merged since then, the newest there is now.

    Raises:
        NotFound: it is gone, and nothing has its entries.
    """
    last = max(ranges, key=lambda span: Position.parse(span.ends))
    try:
        return merged([read_range(catalogue, last)])
    except NotFound:
        if _successor(catalogue, last, {last.stored.name}) is None:
            raise
        return read_newest(catalogue, catalogue.logs(last.store, last.source, last.incarnation))


def _successor(catalogue: Catalogue, gone: LogRange, known: Collection[str]) -> LogRange | None:
    """Find what the archiver may have merged a range into since it was listed: an object that was not there then."""
    every = catalogue.logs(gone.store, gone.source, gone.incarnation)
    return next((other for other in every if _is_around(other, gone) and other.stored.name not in known), None)


def _is_around(outer: LogRange, inner: LogRange) -> bool:
    begins, ends = Position.parse(outer.begins), Position.parse(outer.ends)
    return begins <= Position.parse(inner.begins) and Position.parse(inner.ends) <= ends


def _checked(catalogue: Catalogue, span: LogRange, plan: Plan) -> bytes:
    begins, ends = Position.parse(span.begins), Position.parse(span.ends)
    try:
        data = read_range(catalogue, span)
    except NotFound:
        others = [other for other in plan.ranges if other.stored.name != span.stored.name]
        successor = _successor(catalogue, span, {span.stored.name, *(other.stored.name for other in others)})
        if successor is None and any(_is_around(one, span) and one.stored_at >= span.stored_at for one in others):
            return b""  # it was listed between being merged and being discarded: what it became is in the plan as well
        if successor is None:
            raise
        entries = merged([read_range(catalogue, successor)])
        return joined([entry for entry in entries if begins <= entry[0] < ends])
    if any(not begins <= position < ends for position, _ in merged([data])):
        raise CorruptCopy("read", span.stored.name, "an entry is not of the range that the name tells")
    return data


def _clusters(ranges: Sequence[LogRange]) -> Iterator[list[LogRange]]:
    cluster: list[LogRange] = []
    ends = Position(0, 0)
    for span in ranges:
        if cluster and Position.parse(span.begins) >= ends:
            yield cluster
            cluster = []
        cluster.append(span)
        ends = max(ends, Position.parse(span.ends))
    if cluster:
        yield cluster


def clear_server(server: MongoServer, is_approved: bool) -> None:
    """Empty a server, if that is allowed or nothing is there.

    Raises:
        HeldError: there are collections, and nobody approved.
    """
    present = [shape.namespace for shape in server.shapes()]
    if present and not is_approved:
        cause = f"there are {len(present)} collections on it, {present[0]} the first"
        raise HeldError("restore", server.name, cause, "Restore into an empty server, or have a person approve.")
    clear(server)


def load_backup(catalogue: Catalogue, backup: Backup, replay: Replay, progress: Progress) -> None:
    """Write the dump, then carry out the oplog of the time it took."""
    for shape in mongo_layout.shapes_from_json(catalogue.vault.fetch(backup.objects[0])):
        replay.begin(shape)
    twice = set()
    for collection in collections_of(backup):
        if collection.objects:
            with catalogue.vault.stream(collection.objects) as stream:
                for batch in mongo_layout.cut(stream):
                    twice |= {(collection.namespace, identity) for identity in replay.load(collection.namespace, batch)}
                    progress(batch.size_bytes, collection.namespace)
    begins = Position.parse(backup.begins)
    for part in read_window(catalogue.vault, backup):
        if twice:
            twice -= touched(raw for _, raw in part)
        # The first entry is in the dump already, and a rename alone cannot be carried out twice.
        entries = [(at, raw) for at, raw in part if at > begins or not is_command(raw, b"renameCollection")]
        replay.apply(entries, may_be_newer=True)
        progress(len(part), "oplog of the dump")
    if twice:
        raise CorruptCopy("restore", backup.backup_id, "documents are in the dump twice, and the oplog says not why")
    replay.flush()


def _no_way(target: Target, source: str, cause: str, hint: str = "") -> NotFound:
    return NotFound("restore", f"mongodb {source} to {target}", cause, hint or "`tiering backups --store mongodb`.")
