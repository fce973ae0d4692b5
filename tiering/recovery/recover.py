"""Plan and run a real disaster recovery, which restores several databases and buckets to the same point in time.

A destination that already contains data is overwritten only after the operator confirms with a phrase that names the
systems and the time. If the destinations are the configured servers, `finish.py` runs the final steps.

The class `RecoveryRun` implements the stages. The CLI command runs the stages through `api.run_recovery`, and
`flows/drill.py` runs them as Prefect tasks. See docs/runbooks/restore.md.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta

from tiering import errors
from tiering.backup import (
    IN_PLACE,
    LIST_BACKUPS_HINT,
    LakeBackups,
    RestoreRequest,
    RestoreResult,
    StoreBackups,
    hold_lease,
)
from tiering.backup.api import backups_for_destination
from tiering.hooks.loader import load_platform
from tiering.lifecycle import invalidate_cache
from tiering.model.backup import StoreName
from tiering.model.recovery import Recovered, RecoveryOutcome, Window, round_up_to_second
from tiering.model.text import TimeStyle, format_time, markdown
from tiering.policy.instants import EXAMPLE, parse_instant
from tiering.recovery import collations, finish, return_to_service
from tiering.recovery.plan.drill import choose_points, find_hole

log = logging.getLogger(__name__)

LATEST = "latest"
LEASE = "recovery"
LEASE_EXPIRES_AFTER = timedelta(seconds=30)
ARCHIVE_SKEW_MAX = timedelta(minutes=1)
SCHEMES = {StoreName.MONGODB: ("mongodb://", "mongodb+srv://"), StoreName.REDIS: ("redis://", "rediss://", "unix://")}
HELD_BACK = "Tiering pauses moves, expiry and the cleanup until `tiering recover --finish` has run"


@dataclass(frozen=True, slots=True)
class RecoveryStep:
    """One store's part of a recovery plan.

    `place` is the destination, `occupant` describes the data already there ("" if none), and `backup_id` is the backup
    to start from.
    """

    store: StoreName
    source: str
    place: str
    occupant: str
    backup_id: str
    cluster: str = field(default="", kw_only=True)


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """The plan of a recovery, which the operator approves. Destinations are shown without passwords.

    Attributes:
        is_latest: Whether `at` was chosen as the latest recoverable time, and so differs from one plan to the next.
        is_side_copy: Whether the restored servers will run beside production instead of replacing it.
        with_sessions: Whether to restore the login sessions in Redis.
    """

    at: datetime
    steps: tuple[RecoveryStep, ...]
    warnings: tuple[str, ...] = ()
    timeline: int | None = field(default=None, kw_only=True)
    is_latest: bool = field(default=False, kw_only=True)
    is_side_copy: bool = field(default=False, kw_only=True)
    with_sessions: bool = field(default=False, kw_only=True)

    @property
    def moment(self) -> str:
        """The recovery target as text."""
        return format_time(self.at, TimeStyle.SECOND)

    @property
    def needs_approval(self) -> bool:
        """Whether the recovery needs the operator's approval, because a destination already contains data."""
        return any(step.occupant for step in self.steps)

    @property
    def phrase(self) -> str:
        """The confirmation phrase that approves overwriting; empty if nothing is overwritten."""
        if not self.needs_approval:
            return ""
        return self._phrase_for(LATEST if self.is_latest else self.moment)

    def is_confirmed_by(self, phrase: str) -> bool:
        """Return whether a confirmation phrase approves the plan. The exact time may stand in for `latest`."""
        return not self.needs_approval or phrase in (self.phrase, self._phrase_for(self.moment))

    def _phrase_for(self, target: str) -> str:
        return f"overwrite {' '.join(step.store for step in self.steps if step.occupant)} with {target}"

    @property
    def markdown(self) -> str:
        """The recovery plan as Markdown, for the operator who has to approve it."""
        lines = [f"# Recovery to {self.moment}" + (f" on timeline {self.timeline}" if self.timeline else ""), ""]
        lines += ["| store | backup | destination | current contents |", "|---|---|---|---|"]
        lines += [
            f"| {step.store}/{step.source} | {step.backup_id} "
            f"| {markdown(step.place)} | {markdown(_describe_occupant(step))} |"
            for step in self.steps
        ]
        lines += [line for warning in self.warnings for line in ("", f"Warning: {warning}")]
        if self.with_sessions and any(step.store is StoreName.REDIS for step in self.steps):
            lines += ["", "The user sessions in Redis are restored too."]
        if self.needs_approval:
            lines += ["", f"**Existing data will be overwritten.** To approve, write: `{self.phrase}`"]
        else:
            lines += ["", "Every destination is empty, so no phrase is needed."]
        return "\n".join(lines)


def _describe_occupant(step: RecoveryStep) -> str:
    return step.occupant or ("kept; what is missing is restored" if step.place == IN_PLACE else "nothing")


def plan_recovery(
    sources: Sequence[StoreBackups], to: str, into: Mapping[str, str], timeline: int | None = None, cluster: str = ""
) -> RecoveryPlan:
    """Plan a recovery: check that the backups cover the target time, and inspect the destinations. Nothing is changed.

    `to` is a time with a time zone, or `latest`. `into` maps each system to restore, such as `postgresql` or
    `mongodb/warm`, to its destination. `timeline` is the PostgreSQL timeline to follow, by default the primary's
    timeline at the target time. `cluster` selects the PostgreSQL cluster if several were backed up.

    Raises:
        BadArgument: A system has no backups, or cannot be restored to that time. The message says which times are
            possible.
        NotFound: The operator has to choose the PostgreSQL cluster.
    """
    target = None if to == LATEST else parse_instant(to, f"Write {LATEST}, or {EXAMPLE}.")
    if cluster and not any(name.startswith(StoreName.POSTGRESQL) for name in into):
        raise errors.BadArgument(
            "recover",
            f"cluster {cluster}",
            "--cluster applies only to PostgreSQL, but PostgreSQL is not among the stores to recover",
            "Leave out --cluster.",
        )
    pairs = [
        (replace(backups, cluster=replace(backups, cluster=cluster).choose_cluster(target)), place)
        for backups, place in _pair_with_destinations(sources, into, timeline)
    ]
    # A lake that is restored in place follows the catalog, whenever its inventories were taken.
    limiting_pairs = [(backups, place) for backups, place in pairs if place != IN_PLACE] or pairs
    windows = [backups.window() for backups, _ in limiting_pairs]
    points = choose_points(windows, 0)
    if not points:
        raise errors.BadArgument(
            "recover to",
            to,
            "these stores have no common recoverable time, because their backups cover different periods",
            f"Recover fewer stores at a time. {LIST_BACKUPS_HINT}",
        )

    newest = points[0].at
    oldest = points[-1].at
    at = target or newest
    if not oldest <= at <= newest:
        cause = f"these stores are recoverable from {oldest.isoformat()} to {newest.isoformat()}"
        raise errors.BadArgument(
            "recover to",
            to,
            cause + _describe_timelines(windows),
            "Choose a time in that window, or recover fewer stores.",
        )
    if hole := find_hole(windows, at):
        cause = f"the archive has a gap or two timelines from {hole[0].isoformat()} to {hole[1].isoformat()}"
        hint = "Choose a time before or after that period, choose a timeline with --timeline, or recover fewer stores."
        raise errors.BadArgument("recover to", to, cause + _describe_timelines(windows), hint)
    if to == LATEST and any(begins < at < ends for window in windows for begins, ends in window.abandoned):
        cause = (
            f"the last time that these stores can reach, {at.isoformat()}, is not on a current timeline with a backup"
        )
        raise errors.BadArgument(
            "recover to", to, cause + _describe_timelines(windows), "Specify a time with --to, or use --timeline."
        )

    steps = tuple(
        RecoveryStep(
            backups.store,
            backups.source,
            backups.redact(place),
            backups.describe_contents(place) or "",
            backups.backup_id_for(at, place),
            cluster=backups.cluster,
        )
        for backups, place in pairs
    )
    warnings = list(_warn_of_windows(windows, at))
    if to == LATEST:
        warnings += _warn_of_later_writes(windows, at)
    warnings += [markdown(text) for backups, place in pairs for text in backups.check_recovery(at, place)]
    warnings += _warn_of_inventory(sources, steps, at)
    for (backups, _), step in zip(pairs, steps, strict=True):
        warnings += _warn_of_failed_test_restore(backups, step)
    return RecoveryPlan(at, steps, tuple(warnings), timeline=timeline, is_latest=to == LATEST)


def _warn_of_failed_test_restore(backups: StoreBackups, step: RecoveryStep) -> Iterator[str]:
    """Yield a warning if a step's backup may not be restorable, mentioning the last recoverable backup before it."""
    entries = backups.catalogue.all_entries(step.store, step.source)
    last_good = None
    for entry in entries:
        if entry.is_recoverable:
            last_good = entry.backup
        elif entry.backup.backup_id == step.backup_id:
            text = f"{backups.subject} starts from {step.backup_id}, which may not restore: {markdown(entry.problem)}"
            if last_good:
                ended_at = format_time(round_up_to_second(last_good.ended_at), TimeStyle.SECOND)
                text += f" The last recoverable backup before it is {last_good.backup_id}, which ended at {ended_at}."
            yield text


def _warn_of_windows(windows: Sequence[Window], at: datetime) -> Iterator[str]:
    for window in windows:
        if window.moments and window.store is StoreName.MONGODB:
            dump_at = max(moment for moment in window.moments if moment <= at)
            yield f"MongoDB has no oplog, and returns to its backup of {format_time(dump_at, TimeStyle.SECOND)}."
        if window.gap:
            yield f"{window.store}/{window.source}: {window.gap}."


def _warn_of_later_writes(windows: Sequence[Window], at: datetime) -> Iterator[str]:
    """Yield a warning for each system whose archived writes continue well past the recovery target `at`.

    Those later writes would be lost. This can happen with the target `latest`, which is the last time to which every
    system can be restored, because one system's archive may have ended long ago.
    """
    for window in windows:
        if not window.moments and window.ends - at > ARCHIVE_SKEW_MAX:
            ends = format_time(window.ends, TimeStyle.SECOND)
            yield f"{window.store}/{window.source} loses its writes until {ends}, unless you recover each store alone."


def _warn_of_inventory(sources: Sequence[StoreBackups], steps: Sequence[RecoveryStep], at: datetime) -> tuple[str, ...]:
    """Return a warning if Tiering's metadata may refer to Parquet files that are newer than the S3 bucket's backup."""
    stores = {step.store for step in steps}
    lake = next((backups for backups in sources if backups.store is StoreName.LAKE), None)
    if lake is None or not stores & {StoreName.POSTGRESQL, StoreName.LAKE}:
        return ()
    times = [backup.began_at for backup in lake.catalogue.backups(lake.store, lake.source)]
    newest = max((time for time in times if time <= at or StoreName.LAKE not in stores), default=None)
    if newest is None or (newest >= at and StoreName.POSTGRESQL in stores):
        return ()
    backup_time = format_time(newest, TimeStyle.SECOND)
    return (
        (
            f"Tiering's restored records will be newer than the lake backup of {backup_time}. Later objects are "
            "in no backup. If the lake bucket has lost them, the reconcile uses the old copies that were kept "
            "after their moves."
        ),
    )


class RecoveryRun:
    """Runs an approved recovery. Call `restore` for each of `sources` in turn, and then `finish`.

    Attributes:
        sources: The servers and buckets to restore. PostgreSQL comes first, because its Iceberg catalog says which
            files the S3 bucket needs.
    """

    def __init__(self, pairs: Sequence[tuple[StoreBackups, str]], plan: RecoveryPlan, approved_by: str) -> None:
        clusters = {f"{step.store}/{step.source}": step.cluster for step in plan.steps}
        self._chosen = {
            backups.subject: (replace(backups, cluster=clusters[backups.subject]), place) for backups, place in pairs
        }
        self._plan = plan
        self._is_approved = bool(approved_by)
        self._recovered: dict[str, Recovered] = {}
        self.sources = tuple(sorted(self._chosen, key=lambda source: not source.startswith(StoreName.POSTGRESQL)))
        self._live = return_to_service.find_live_destinations(pairs)

        # Both steps precede the first restore. A sweep must not act on half-restored stores, and the hook needs the
        # data that PostgreSQL is about to lose.
        if self._live:
            platform = load_platform()
            self._live.pause_lifecycle(f"{', '.join(sorted(self._live.stores))} restored to {plan.moment}")
            if not plan.is_side_copy and any(step.store is StoreName.POSTGRESQL for step in plan.steps):
                platform.before_postgres_recovery(self._live.settings, self._live.stack, plan.at)

    def restore(self, source: str, *, is_started_by_hand: bool = True) -> Recovered:
        """Restore one source to its destination. A TieringError is reported in the result instead of being raised."""
        backups, place = self._chosen[source]
        at = self._plan.at
        result = None
        try:
            self._require_postgres_recovered(source)
            if backups.store is StoreName.REDIS:
                request = RestoreRequest(at.isoformat(), place, at, self._is_approved)
                result = backups.restore(replace(request, with_sessions=self._plan.with_sessions))
            elif self._plan.is_side_copy:
                request = RestoreRequest(at.isoformat(), place, at, self._is_approved, is_side_copy=True)
                result = backups.restore(request)
            elif isinstance(backups, LakeBackups) and place == IN_PLACE and self._live and self._live.is_postgres_down:
                # Without the catalog, single missing objects cannot be found. The reconcile restores those.
                result = RestoreResult(backups.refill_lost_buckets(self._live.settings, at) or "no bucket is lost")
            else:
                result = backups.recover(at, place, is_approved=self._is_approved)
            text = str(result if is_started_by_hand else replace(result, directory_to_start=None))
            if self._live and self._live.stack and backups.store is StoreName.POSTGRESQL:
                return_to_service.start_postgres(self._live.stack)
                text = f"{replace(result, directory_to_start=None)}; the embedded server is running on it"
            if backups.is_logical and not self._plan.is_side_copy and not (self._live and self._live.has_dump):
                text += (
                    ". The database counts as a copy until the PostgreSQL URLs point to it and you run `tiering "
                    "take-over`"
                )
            is_good = True
        except errors.TieringError as exc:
            text = f"FAILED: {exc}"
            is_good = False
            if result and result.previous_contents:
                text += f" To return to the earlier data, put {result.previous_contents} in the place of {place}."
        omitted = tuple(result.omitted) if result else ()
        self._recovered[source] = Recovered(
            backups.store, backups.redact(place), is_good, f"{backups.store}: {text}", omitted
        )
        return self._recovered[source]

    def _require_postgres_recovered(self, source: str) -> None:
        """Raise HeldError if restoring `source` would overwrite data although PostgreSQL's recovery has failed."""
        is_occupied = any(step.occupant for step in self._plan.steps if f"{step.store}/{step.source}" == source)
        failed_stores = {
            result.store for name, result in self._recovered.items() if name != source and not result.is_good
        }
        if is_occupied and StoreName.POSTGRESQL in failed_stores:
            cause = "this store was left as it is, because PostgreSQL was not recovered"
            raise errors.HeldError("recover", source, cause, "Repeat the recovery, or recover only this store.")

    def finish(self, actor: str, erase_again: return_to_service.EraseAgain) -> RecoveryOutcome:
        """Finish the recovery, and return its outcome, including any steps that remain for the operator.

        If the configured servers were restored and are running, Tiering's metadata is corrected and new backups are
        taken.
        """
        results = [self._recovered[source] for source in self._chosen]
        outcome = _finish_recovery(results, self._live, actor, erase_again)
        if outcome.reconciled is None and any(map(self._has_restored_indexes, self._chosen)):
            return replace(outcome, notes=(*outcome.notes, collations.NOT_COMPARED))
        return outcome

    def _has_restored_indexes(self, source: str) -> bool:
        """Return whether PostgreSQL's index files were restored. A logical restore builds its indexes anew."""
        backups, _ = self._chosen[source]
        return backups.store is StoreName.POSTGRESQL and not backups.is_logical and self._recovered[source].is_good


@contextmanager
def open_recovery(
    sources: Sequence[StoreBackups], into: Mapping[str, str], plan: RecoveryPlan, approved_by: str, actor: str
) -> Iterator[RecoveryRun]:
    """Begin an approved recovery: lock out other recoveries, check the destinations again, and yield the run.

    If the destinations are the configured servers, Tiering's cleanup job is paused first.

    Raises:
        LeaseHeld: Another recovery is running. Nothing was written.
        HeldError: A destination contains data whose replacement was not approved, or cannot be replaced now. Nothing
            was written.
    """
    pairs = _pair_with_destinations(sources, into, plan.timeline)
    steps = {(step.store, step.source): step for step in plan.steps}
    with ExitStack() as stack:
        vault = pairs[0][0].catalogue.vault
        now = datetime.now(UTC)
        try:
            stack.enter_context(hold_lease(vault, LEASE, actor, now, LEASE_EXPIRES_AFTER, awaits_expiry=True))
        except errors.LeaseHeld:
            raise
        except errors.TieringError as exc:  # a recovery kit may only be allowed to read
            if not all(backups.is_logical for backups, _ in pairs):  # a dump overwrites nothing
                log.warning("make sure that no other recovery is running: its lease cannot be written: %s", exc.cause)

        # An approval can take long, and covers only the destinations that the plan showed as occupied.
        for backups, place in pairs:
            step = steps[backups.store, backups.source]
            contents = backups.describe_contents(place)
            if contents and (not approved_by or not step.occupant):
                hint = (
                    f"To overwrite that data, approve the recovery with the phrase {plan.phrase!r}."
                    if step.occupant
                    else "Run the recovery again."
                )
                raise errors.HeldError("recover", backups.store, f"{step.place} is not empty: {contents}", hint)
            if contents:
                backups.require_replaceable(place)

        approval = f"approved by {approved_by}" if approved_by else "needs no approval: all destinations are empty"
        log.warning("recovery to %s %s", plan.moment, approval)
        yield RecoveryRun(pairs, plan, approved_by)


def _finish_recovery(
    results: list[Recovered],
    live: return_to_service.LiveDestinations | None,
    actor: str,
    erase_again: return_to_service.EraseAgain,
) -> RecoveryOutcome:
    """Correct Tiering's metadata if all configured servers are restored and running, or say what to do next."""
    live_stores = live.stores if live else frozenset()
    is_braked = not live_stores.isdisjoint(return_to_service.RECONCILED_STORES)
    if live is None or not live_stores or not live.is_running or not all(result.is_good for result in results):
        if is_braked:
            return RecoveryOutcome(results, notes=(f"The stores are not reconciled yet: {HELD_BACK}.",))
        if any(result.is_good and result.store in return_to_service.RECONCILED_STORES for result in results):
            note = f"If these stores replace the configured ones, finish the recovery. If they disagree, {HELD_BACK}."
            return RecoveryOutcome(results, notes=(note,))
        return RecoveryOutcome(results)

    try:
        with return_to_service.open_configured_stores(live.settings) as stores:
            if live.has_dump:
                return_to_service.take_over_for_dump(stores, actor)
            if is_braked:
                outcome = finish.reconcile_and_back_up(live.settings, stores, actor, erase_again)
                return replace(outcome, recovered=results)
            invalidate_cache(stores)
    except errors.TieringError as exc:
        note = f"The stores are restored, but {HELD_BACK}" if is_braked else "The cache may have outdated values"
        return RecoveryOutcome(results, notes=(f"{note}: {exc}",))
    return RecoveryOutcome(results)


def _describe_timelines(windows: Sequence[Window]) -> str:
    return "".join(f". {window.store}/{window.source}: {window.timelines}" for window in windows if window.timelines)


def _pair_with_destinations(
    sources: Sequence[StoreBackups], into: Mapping[str, str], timeline: int | None
) -> list[tuple[StoreBackups, str]]:
    by_name: dict[str, StoreBackups] = {}
    for source in sources:
        backups = source
        if timeline and source.store is StoreName.POSTGRESQL:
            backups = replace(source, timeline=str(timeline))
        by_name |= {str(backups.store): backups, f"{backups.store}/{backups.source}": backups}

    if timeline and not any(name.startswith(StoreName.POSTGRESQL) for name in into):
        hint = (
            "To choose a timeline of MongoDB, use another command: `tiering restore --store mongodb --timeline NAME "
            "--into URL`."
        )
        raise errors.BadArgument(
            "recover",
            f"timeline {timeline}",
            "in this command, --timeline applies only to PostgreSQL, which you are not recovering",
            hint,
        )
    for name, place in into.items():
        if name not in by_name or not place:
            hint = (
                "Name one of these stores, together with a destination. There are backups of "
                f"{', '.join(sorted({f'{o.store}/{o.source}' for o in sources}))}."
            )
            raise errors.BadArgument("recover", name, "this store has no backups, or no destination was given", hint)
        subjects = sorted({source.subject for source in sources if source.store == name})
        if len(subjects) > 1:
            hint = f"Give the destination for a specific server: {', '.join(subjects)}."
            raise errors.BadArgument("recover", name, "this store has backups of several servers", hint)
        if not place.startswith(schemes := SCHEMES.get(by_name[name].store, ("",))):
            hint = f"Specify a running server, as {schemes[0]}… or env:NAME."
            raise errors.BadArgument("recover", name, "the destination is not a URL", hint)
    if len({by_name[name].subject for name in into}) < len(into):
        raise errors.BadArgument(
            "recover",
            ", ".join(into),
            "a source has two destinations",
            "Give each server or store only one destination.",
        )
    return [(backups_for_destination(by_name[name], place), place) for name, place in into.items()]
