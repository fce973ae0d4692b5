"""Decide which timeline a restore follows: the timeline that the primary was on at the target time.

A recovery or a failover starts a new timeline, and abandons whatever the previous timeline has after the fork. Timeline
numbers do not show which timeline is the primary's, because any promoted copy gets a higher number. The times of the
archived commits and backups do show it: a timeline is the primary's for as long as it is being archived.

PostgreSQL by default follows the highest timeline, so restoring to a time on an abandoned timeline silently gives the
state at the fork. Tiering instead follows the timeline that was being archived at the target time. This needs no extra
records, and also works after promotions by other tools. A restore reserves its new timeline's number in the backup
repository. The restore's settings are in `recovery.signal`, which PostgreSQL deletes when it is done.

A copy that another tool has promoted looks like a failover until the primary's next archived commit, for up to 30
seconds. If two servers choose the same timeline number, the archiver refuses the second server.

Rejected alternatives:

- Refusing every target on an abandoned timeline. Only one server was the primary at that time, so there is nothing to
  choose.
- Comparing the objects' modification times. Merging small WAL objects, mirroring and copying the repository all change
  these times.
- A record that names the primary's timeline. Patroni and operators promote servers without writing such a record.
- `recovery_end_command` to remove the settings. It needs a shell, and a crash can come between the end of recovery and
  the command.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import pairwise

from tiering.errors import NotFound

SETTLED_AFTER = timedelta(minutes=2)
"""How long a timeline must be archived after a competing timeline has stopped, to count as the primary's.

This allows for the archiver's commits, which are 30 seconds apart.
"""

EARLIEST = datetime.min.replace(tzinfo=UTC)
NEVER = datetime.max.replace(tzinfo=UTC)
_MARGIN = timedelta(milliseconds=1)

Interval = tuple[datetime, datetime]
"""A time interval as (start, end), excluding both ends."""


@dataclass(frozen=True, slots=True)
class Timeline:
    """One branch of a database server's history. All times are by the server's clock.

    Attributes:
        name: PostgreSQL's timeline number, or the ID of a MongoDB oplog history.
        begins_at, ends_at: The times of the timeline's first and last archived commit or backup.
        ancestors: The timelines that this timeline descends from, oldest first.
        fork: The WAL or oplog position at which the timeline branched off its parent.
        forked_at: The time of the last commit that the timeline shares with its parent, if known.
        continues: Whether the parent has no archived commit or backup after the fork.
        is_promotion: Whether the timeline was started by promoting a standby, rather than by a restore.
        is_one_backup: Whether the timeline was backed up once, and nothing was archived afterwards.
    """

    name: str
    begins_at: datetime
    ends_at: datetime
    ancestors: tuple[str, ...] = ()
    fork: str = ""
    forked_at: datetime | None = None
    continues: bool = False
    is_promotion: bool = False
    is_one_backup: bool = False

    @property
    def parent(self) -> str:
        """The timeline from which this timeline forked, or an empty string if there is none or it is unknown."""
        return self.ancestors[-1] if self.ancestors else ""

    def __str__(self) -> str:
        as_of = f", as of {format_target_time(self.forked_at)}" if self.forked_at else ""
        fork = f" (forked from {self.parent} at {self.fork}{as_of})" if self.parent else ""
        begin = format_target_time(self.begins_at)
        end = format_target_time(self.ends_at)
        return f"timeline {self.name}{fork} covers {begin} to {end}"


class Timelines:
    """The branches of one server's archived history, with the rules for choosing the branch to restore.

    Only timelines with an archived commit or a backup are included. `foreign` lists the timelines of MongoDB clusters
    other than the primary's, which a restore to `latest` does not follow.
    """

    def __init__(self, subject: str, timelines: Sequence[Timeline], foreign: Collection[str] = ()) -> None:
        self.subject = subject
        self.all = sorted(timelines, key=lambda timeline: timeline.begins_at)
        self._of_primary = [timeline for timeline in self.all if not self._is_stray(timeline)]
        self._continued = {child.parent for child in self._of_primary if child.continues}
        last = self._find_current()
        self.unconfirmed = last if last and last.name in foreign else None
        """The timeline that was archived last, if it does not descend from the primary's."""
        self.current = None if self.unconfirmed else last
        """The primary's timeline; None if there is no timeline, if two compete, or if the last one is unconfirmed."""

    def __str__(self) -> str:
        return "; ".join(map(str, self.all))

    def state_of(self, timeline: Timeline) -> str:
        """Classify a timeline by its relation to the timeline that the production server is on.

        The result is `current`, `ancestor` (of the current timeline), `abandoned` (by a recovery) or `stray` (a single
        backup of a copy). If the current timeline is unknown, the result is `unconfirmed` or `ambiguous`.
        """
        if timeline not in self._of_primary:
            return "stray"
        if self.current is None:
            return "unconfirmed" if timeline is self.unconfirmed else "ambiguous"
        if timeline is self.current:
            return "current"
        return "ancestor" if timeline.name in self.current.ancestors else "abandoned"

    def choose(self, at: datetime | None, name: str = "") -> Timeline:
        """Return the timeline to follow in a restore to time `at` (None means latest).

        If the operator has chosen a timeline, pass it as `name`.

        Raises:
            NotFound: No timeline covers that time, or more than one does.
        """
        if not self.all:
            raise NotFound("restore", self.subject, "the archive has no commit or backup", "Take a full backup.")
        if name:
            chosen = self.by_name(name)
            if at is not None and any(begins < at < ends for begins, ends in self.abandoned_intervals(chosen)):
                raise self.ambiguity_error(
                    at, f"timeline {name} does not cover that time, which falls between two timelines"
                )
            return chosen
        if at is None:
            if self.unconfirmed:
                cause = (
                    f"timeline {self.unconfirmed.name} comes from another replica set than the earlier backups: {self}"
                )
                hint = (
                    "Specify the time to restore to, or pass --timeline to `tiering restore` "
                    "(docs/runbooks/restore.md). Only if the new replica set contains the primary's data, run "
                    f"`tiering backup mongodb --primary --source {self.subject.partition('/')[2]}`."
                )
                raise NotFound("restore", f"{self.subject} to latest", cause, hint)
            if self.current is None:
                raise self.ambiguity_error(
                    at, "two timelines were archived at the same time, and either may be the primary's"
                )
            return self.current
        match self._candidates_at(at):
            case [chosen]:
                return chosen
            case []:
                raise self.ambiguity_error(
                    at, "the archive has a gap from the end of one timeline to the start of the next"
                )
            case _:
                raise self.ambiguity_error(at, "more than one timeline covers that time")

    def by_name(self, name: str) -> Timeline:
        """Return a timeline; raise NotFound if it has no archived commit or backup."""
        for timeline in self.all:
            if timeline.name == name:
                return timeline
        raise self.ambiguity_error(f"timeline {name}", "the archive has no commit or backup on that timeline")

    def unrecoverable_intervals(self) -> tuple[Interval, ...]:
        """Return the time intervals that cannot be restored, because no timeline or several timelines cover them."""
        edges = sorted({edge for timeline in self._of_primary for edge in (timeline.begins_at, timeline.ends_at)})
        holes = []
        for begins, ends in pairwise(edges):
            # The candidates change only at an edge, so one time stands for the whole interval.
            midpoint = begins + (ends - begins) / 2
            candidates = self._candidates_at(midpoint)
            if not candidates:
                holes.append((begins, ends))
            elif len(candidates) > 1:
                # The edges of an overlap are ambiguous too, and an open interval would exclude them.
                holes.append((begins - _MARGIN, ends + _MARGIN))
        return tuple(holes)

    def abandoned_intervals(self, timeline: Timeline | None) -> tuple[Interval, ...]:
        """Return the time intervals that are missing from a timeline's history, because a recovery went back in time.

        Each interval lasts from a fork to the first commit after the fork. If `timeline` is None, because the current
        timeline is unknown, the result is all the time since the newest timeline began.
        """
        if timeline is None:
            return ((self._of_primary[-1].begins_at - _MARGIN, NEVER),) if self.all else ()
        path = [branch for branch in self.all if branch is timeline or branch.name in timeline.ancestors]
        # A promoted standby that had all of its parent's archived commits abandons nothing.
        forks = [branch for branch in path if branch.parent and not (branch.continues and branch.is_promotion)]
        return tuple((branch.forked_at or EARLIEST, branch.begins_at) for branch in forks)

    def ambiguity_error(self, target: object, cause: str) -> NotFound:
        """Build the error that asks the operator to choose a timeline or another recovery time."""
        text = format_target_time(target) if isinstance(target, datetime) else target or "latest"
        hint = "Choose a recovery time that exactly one timeline covers, or choose the timeline with --timeline."
        return NotFound("restore", f"{self.subject} to {text}", f"{cause}: {self}", hint)

    def _is_stray(self, timeline: Timeline) -> bool:
        """Return whether a timeline is only a one-off backup of a copy of the server, and not production's history.

        Such a backup was taken while the primary was still being archived on another timeline.
        """
        if not timeline.is_one_backup:
            return False
        for other in self.all:
            continues_other = timeline.continues and timeline.parent == other.name
            if not continues_other and other.begins_at < timeline.begins_at and timeline.ends_at < other.ends_at:
                return True
        return False

    def _find_current(self) -> Timeline | None:
        leaves = [timeline for timeline in self._of_primary if timeline.name not in self._continued]
        if not leaves:
            return None
        last = max(reversed(leaves), key=lambda timeline: timeline.ends_at)
        # While two servers are both archived, either may have the newest commit by chance. The last timeline is
        # therefore current only once it has clearly outlasted those that overlap it.
        rivals = [other for other in leaves if other is not last and other.ends_at > last.begins_at]
        is_settled = all(not last.is_one_backup and last.ends_at - other.ends_at > SETTLED_AFTER for other in rivals)
        return last if is_settled else None

    def _candidates_at(self, at: datetime) -> list[Timeline]:
        """Return the timelines that the primary may have been on at time `at`.

        For a time before or after all timelines, return the nearest timeline.
        """
        covering = [timeline for timeline in self._of_primary if timeline.begins_at <= at <= timeline.ends_at]
        if covering:
            # The clocks of two servers differ, so a timeline may seem to begin before its parent has ended.
            parents = {child.parent for child in covering if child.continues}
            return [timeline for timeline in covering if timeline.name not in parents]

        before = max(
            (branch for branch in self._of_primary if branch.ends_at < at),
            key=lambda branch: branch.ends_at,
            default=None,
        )
        after = next((branch for branch in self._of_primary if branch.begins_at > at), None)
        if before is None or after is None:
            return [timeline for timeline in (before, after) if timeline is not None]
        # Between two timelines, the state is known only after a failover that lost no archived commit. After a restore,
        # the old primary may have had commits that were never archived.
        return [after] if after.is_promotion and after.continues and after.parent == before.name else []


def format_target_time(at: datetime) -> str:
    """Format a time so that `--to` accepts it."""
    return f"{at.astimezone(UTC):%Y-%m-%dT%H:%M:%S.%f}Z"
