"""Start a new timeline when a failover forces a MongoDB member to become the primary, and follow it in a restore.

An ordinary election keeps every majority-committed entry, and those are all that is archived. A forced promotion does
not, so the old primary may have archived entries that the new one never had. The failover therefore gives the server a
new incarnation. Its archive continues the parent's, and a restore replays the parent's oplog only up to the fork.

The archiver records the fork as an empty object, whose name has all the facts:
`fork/mongodb/<source>/<incarnation>/<parent>/<position>/<time of the fork>/<time of the promotion>`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from uuid import uuid4

from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo.take import AWAITS_RESTORE
from tiering.errors import AccessDenied, AlreadyExists
from tiering.model.backup import Backup, LogRange, StoreName
from tiering.stores.mongo.server.connection import MongoServer, OplogHistoryId
from tiering.stores.mongo.server.position import OplogPosition

_TIME_FORMAT = "%Y%m%dT%H%M%S.%fZ"
_ANCESTORS_MAX = 20


@dataclass(frozen=True, slots=True)
class Promotion:
    """The start of the timeline `name` by a forced promotion.

    Attributes:
        position: The last oplog position that the timeline is known to share with its parent.
        forked_at: The time of that position.
    """

    name: str
    parent: str
    position: OplogPosition
    forked_at: datetime
    promoted_at: datetime


def plan_fork(member: MongoServer, applied: OplogPosition) -> dict[str, str]:
    """Describe the timeline that a member starts if it is promoted now; empty if it was never archived."""
    try:
        current = member.incarnation()
    except AccessDenied:  # the archiver could not read it either
        return {}
    if current is None or current.name == AWAITS_RESTORE or current.is_restoring:
        return {}
    return {"name": uuid4().hex[:16], "parent": current.name, "position": str(applied)}


def start_timeline(primary: MongoServer, fork: Mapping[str, str]) -> None:
    """Give a promoted server the incarnation that `plan_fork` has chosen. Idempotent."""
    current = primary.incarnation()
    if current is None or current.name != fork["parent"]:
        return
    now = primary.clock()
    ancestors = f"{current.fork.get('parent', '')} {current.fork.get('ancestors', '')}".split()
    facts = {
        "parent": current.name,
        "position": fork["position"],
        "at": datetime.fromtimestamp(OplogPosition.parse(fork["position"]).seconds, UTC).isoformat(),
        "promoted_at": now.isoformat(),
        "ancestors": " ".join(ancestors[:_ANCESTORS_MAX]),
    }
    primary.record_incarnation(replace(current, name=fork["name"], fork=facts), note="failover", now=now)


def record_promotion(catalogue: Catalogue, source: str, incarnation: OplogHistoryId) -> Promotion | None:
    """Record an incarnation's fork in the backup repository; return None if no promotion has started it."""
    fork = incarnation.fork
    if "promoted_at" not in fork:
        return None
    times = [datetime.fromisoformat(fork[key]) for key in ("at", "promoted_at")]
    parts = [incarnation.name, fork["parent"], fork["position"], *(f"{at:{_TIME_FORMAT}}" for at in times)]
    name = "/".join(parts).replace(",", "-")
    with suppress(AlreadyExists):
        catalogue.vault.put(_prefix(source) + name, b"")
    return _parse_promotion(name)


def read_promotions(catalogue: Catalogue, source: str) -> dict[str, Promotion]:
    """Return the recorded promotions of a server, by the name of the timeline that each has started."""
    prefix = _prefix(source)
    promotions = [_parse_promotion(stat.key.removeprefix(prefix)) for stat in catalogue.vault.list_objects(prefix)]
    return {promotion.name: promotion for promotion in promotions}


def inherited_ends(promotions: Mapping[str, Promotion], timeline: str) -> dict[str, OplogPosition]:
    """Return, for each timeline that `timeline` continues through promotions, the last position that they share."""
    ends: dict[str, OplogPosition] = {}
    while (promotion := promotions.get(timeline)) and promotion.parent not in ends:
        ends[promotion.parent] = min([promotion.position, *ends.values()])
        timeline = promotion.parent
    return ends


def last_successor(promotions: Mapping[str, Promotion], timeline: str, at: datetime) -> str:
    """Return the newest timeline that continues `timeline` through promotions and shares its history up to `at`.

    A promoted server archives the shared oplog that the lost primary's archive lacks, but under its own timeline.
    """
    successors = {promotion.parent: promotion.name for promotion in promotions.values() if at < promotion.forked_at}
    while timeline in successors:
        timeline = successors.pop(timeline)
    return timeline


def backups_on(backups: Sequence[Backup], timeline: str, inherited: Mapping[str, OplogPosition]) -> list[Backup]:
    """Return the backups from which a timeline can be restored: its own, and its ancestors' from before the fork."""

    def is_inherited(backup: Backup) -> bool:
        return backup.incarnation in inherited and OplogPosition.parse(backup.ends) <= inherited[backup.incarnation]

    return [backup for backup in backups if backup.incarnation == timeline or is_inherited(backup)]


def ranges_on(
    catalogue: Catalogue, source: str, timeline: str, inherited: Mapping[str, OplogPosition]
) -> list[LogRange]:
    """List a timeline's archived oplog, including that of its ancestors. A range that crosses a fork ends there."""
    ranges = []
    for parent, last in reversed(list(inherited.items())):
        for span in catalogue.iter_logs(StoreName.MONGODB, source, parent):
            if OplogPosition.parse(span.begins) <= last:
                ranges.append(replace(span, ends=str(min(OplogPosition.parse(span.ends), last.following))))
    return ranges + catalogue.logs(StoreName.MONGODB, source, timeline)


def _prefix(source: str) -> str:
    return f"fork/{StoreName.MONGODB}/{source}/"


def _parse_promotion(name: str) -> Promotion:
    timeline, parent, position, *times = name.split("/")
    forked_at, promoted_at = (datetime.strptime(text, _TIME_FORMAT).replace(tzinfo=UTC) for text in times)
    return Promotion(timeline, parent, OplogPosition.parse(position.replace("-", ",")), forked_at, promoted_at)
