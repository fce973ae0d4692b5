"""Run the steps of `tiering rebuild`, which recreates a whole installation from its backups.

The steps restore each database and bucket, correct Tiering's metadata to match the restored data, and take new backups.
Progress is saved in a file, so that an interrupted rebuild can continue.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from pydantic import TypeAdapter

from tiering import errors
from tiering.backup import (
    LATEST,
    Progress,
    RestoreRequest,
    confirm_primary,
    contiguous_end,
    open_catalogue,
    sources_of,
)
from tiering.backup import api as backup
from tiering.embedded import (
    OPTIONAL_SERVICES,
    SERVICES,
    Report,
    Stack,
    StackState,
    find_given_services,
    find_unused_services,
    finish_restore_journal,
    read_restore_journal,
    stage_directory,
    stage_postgres_restore,
    write_restore_journal,
)
from tiering.lifecycle.integrity import declare_in_bucket
from tiering.model.backup import BackupKind, StoreName
from tiering.model.reconcile import Reconciled
from tiering.model.text import plural
from tiering.recovery import return_to_service
from tiering.recovery.collations import describe_collation_changes
from tiering.recovery.interim_archiver import archiving_wal
from tiering.recovery.rebuild import configuration, dump, lake
from tiering.recovery.rebuild.plan import RebuildPlan, RebuildStep, format_point
from tiering.recovery.rebuild.survey import RebuildMachine, make_plan, require_no_installation
from tiering.settings import ENV_FILE, Settings, load_recovery_settings, load_settings
from tiering.stores.owner.guard import open_ownership
from tiering.stores.owner.take_over import take_over_for_rebuild
from tiering.stores.postgres.restore_settings import mark_as_replacement

log = logging.getLogger(__name__)

PROGRESS_SECONDS = 10.0
LEASE_POLL_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class RebuildResult:
    """The result of `tiering rebuild`.

    Attributes:
        details: A description of what each step restored, keyed by the step's name.
        backups: The ID of the new full backup of each system.
        warnings: Messages about systems that were not restored as planned, and about changed collation versions.
        problems: Errors that did not stop the rebuild.
    """

    plan: RebuildPlan
    details: dict[str, str]
    reconciled: Reconciled
    backups: dict[str, str]
    warnings: tuple[str, ...]
    problems: tuple[str, ...]


@dataclass
class _RebuildJournal:
    """The progress of a rebuild, which is saved in the stack's directory after every step."""

    plan: RebuildPlan
    details: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    is_restored: bool = False
    reconciled: Reconciled | None = None
    backups: dict[str, str] = field(default_factory=dict)
    with_sessions: bool = False

    def save(self, directory: Path) -> None:
        write_restore_journal(directory, TypeAdapter(_RebuildJournal).dump_python(self, mode="json"))

    @classmethod
    def load(cls, directory: Path) -> _RebuildJournal | None:
        saved = read_restore_journal(directory)
        return None if saved is None else TypeAdapter(_RebuildJournal).validate_python(saved)


def open_machine(directory: Path, report: Report, timeline: int | None = None, cluster: str = "") -> RebuildMachine:
    """Open the backups and collect the local settings for a rebuild.

    Raise SettingsError if the backup location or key is missing.
    """
    kit = load_recovery_settings()
    external = find_given_services(directory) | ({"s3"} if kit.lake else set())
    catalogue = open_catalogue(kit, for_transfer=True)
    machine = RebuildMachine(directory.resolve(), kit, catalogue, external, report, timeline, cluster)
    # An interrupted rebuild continues with its choice about sessions, even if its rerun lacks the option.
    journal = _RebuildJournal.load(machine.directory)
    return replace(machine, with_sessions=journal.with_sessions) if journal else machine


def plan_rebuild(machine: RebuildMachine, target: datetime | None) -> RebuildPlan:
    """Return the plan of an interrupted `tiering rebuild` in this directory, or else make a new plan.

    Raises:
        AlreadyExists: The directory already contains an installation.
        BadArgument: The interrupted rebuild has already restored data to a different time.
        TieringError: The backups cannot be restored here; see `make_plan`.
    """
    journal = _RebuildJournal.load(machine.directory)
    if journal is None:
        require_no_installation(machine.directory, machine.given)
    elif _is_same_request(journal.plan, machine, target):
        return journal.plan
    elif (machine.directory / "postgres").exists():
        old_target = journal.plan.target.isoformat() if journal.plan.target else LATEST
        if journal.plan.timeline:
            old_target += f" --timeline {journal.plan.timeline}"
        if journal.plan.cluster:
            old_target += f" --cluster {journal.plan.cluster}"
        hint = (
            f"To continue that rebuild, pass --to {old_target}. Otherwise run `tiering down`, and begin again in an "
            "empty directory."
        )
        raise errors.BadArgument("rebuild in", str(machine.directory), f"a rebuild to {old_target} is unfinished", hint)
    return make_plan(machine, target)


def _is_same_request(plan: RebuildPlan, machine: RebuildMachine, target: datetime | None) -> bool:
    is_same_cluster = not plan.cluster or machine.cluster in ("", plan.cluster)
    return is_same_cluster and (plan.target, plan.timeline) == (target, machine.timeline)


def run_rebuild(
    machine: RebuildMachine,
    plan: RebuildPlan,
    actor: str,
    erase_again: return_to_service.EraseAgain,
    start: Callable[[], object] | None,
) -> RebuildResult:
    """Run a rebuild plan, or resume it after an interruption. After an error, the servers are left running.

    `start` starts the scheduler and the background services. It is called last, so that no flow runs before Tiering's
    metadata has been corrected to match the restored data.
    """
    machine = replace(machine, cluster=plan.cluster, cutoff=plan.cutoff)
    machine.directory.mkdir(parents=True, exist_ok=True)
    with StackState(machine.directory).hold_lock("rebuild.lock"):
        journal = _RebuildJournal.load(machine.directory)
        if journal is None:
            require_no_installation(machine.directory, machine.given)  # another rebuild may have finished meanwhile
        if journal is None or journal.plan != plan:
            journal = _RebuildJournal(plan)
        journal.with_sessions = machine.with_sessions

        # Save the journal before any data exists. Without it, a rerun would refuse the directory as an installation.
        journal.save(machine.directory)

        run = _RebuildRun(machine, _open_stack(machine), journal)
        settings = run.restore()
        reconciled = journal.reconciled or run.reconcile(settings, actor, erase_again)
        warnings = (*journal.warnings, *describe_collation_changes(settings))
        with run.archive_wal(settings):
            run.back_up(settings)
        if start:
            start()

        # After a problem the journal stays, so that a rerun takes the backups that are missing.
        if not run.problems:
            finish_restore_journal(machine.directory)
    return RebuildResult(plan, journal.details, reconciled, journal.backups, warnings, tuple(run.problems))


def _open_stack(machine: RebuildMachine, unused: set[str] | None = None) -> Stack:
    services = [name for name in SERVICES if name not in machine.given]
    return Stack(machine.directory, services, machine.report, unused=unused)


@dataclass
class _RebuildRun:
    machine: RebuildMachine
    stack: Stack
    journal: _RebuildJournal
    problems: list[str] = field(default_factory=list)

    def restore(self) -> Settings:
        """Restore the stores that are still to do, start the servers, and return their settings."""
        machine = self.machine
        steps = self.journal.plan.steps
        if not (machine.directory / "postgres").exists():
            self._restore_configuration()
            backed_up_stores = {step.store for step in steps}
            needed_services = {name for name, store in OPTIONAL_SERVICES.items() if store in backed_up_stores}
            self.stack = _open_stack(machine, find_unused_services(machine.directory) - needed_services)
            self.stack.prepare_programs()
            if not self.journal.plan.is_logical:
                self._restore_postgres(next(step for step in steps if step.store is StoreName.POSTGRESQL))

        self.stack.up()
        self.stack.write_env(ENV_FILE, given=machine.given)
        settings = load_settings()

        if not self.journal.is_restored:
            if self.journal.plan.is_logical:
                self._restore_dump(settings)
            buckets = lake.create_buckets(settings)
            for step in (step for step in steps if step.name not in self.journal.details):
                machine.report(step.name, f"restoring to {format_point(step.at)}")
                self._record_step(step, self._restore_step(step, settings))
                machine.report(step.name, f"restored {self.journal.details[step.name]}")

            # Each store is at its own recovery point, so nothing may be destroyed until they are reconciled.
            declare_in_bucket(buckets["lake"], "the installation was rebuilt from backups")
            self.journal.is_restored = True
            self.journal.save(machine.directory)
        return settings

    def _restore_configuration(self) -> None:
        machine = self.machine
        plan = self.journal.plan
        saved = configuration.read_saved_configuration(machine.restorable_catalogue, plan.target, plan.cutoff)
        configuration.restore_logins(self.stack.state, saved, plan, machine.kit)
        files = configuration.restore_files(saved)
        configuration.restore_env(saved, plan, machine.kit, machine.given)
        for step in (step for step in plan.steps if step.store is StoreName.CONFIGURATION):
            self._record_step(step, ", ".join([*files, *([str(ENV_FILE)] if saved.env else [])]))

    def _restore_postgres(self, step: RebuildStep) -> None:
        report = self.machine.report
        backups = self.machine.backups(step.store)
        report(step.name, f"restoring to {format_point(step.at)}")
        with stage_postgres_restore(self.stack) as data:
            text = backups.restore(self._restore_request(step, str(data))).contents
            mark_as_replacement(data)
            report(step.name, "replaying the WAL")
            self._record_step(step, text)
        report(step.name, f"restored {self.journal.details[step.name]}")

    def _restore_dump(self, settings: Settings) -> None:
        """Restore PostgreSQL from a pg_dump backup, and register it as the database that owns the buckets and MongoDB.

        This comes before the other restores, because Tiering only writes to those systems on behalf of their owner.
        """
        plan = self.journal.plan
        step = next(step for step in plan.steps if step.store is StoreName.POSTGRESQL)
        if step.name not in self.journal.details:
            self.machine.report(step.name, f"restoring to {format_point(step.at)}")
            request = self._restore_request(step, "")
            self._record_step(step, dump.restore_databases(self.stack, self.machine.backups(step.store), plan, request))
            self.machine.report(step.name, f"restored {self.journal.details[step.name]}")
        with open_ownership(settings) as ownership:
            take_over_for_rebuild(ownership)

    def _restore_step(self, step: RebuildStep, settings: Settings) -> str:
        backups = self.machine.backups(step.store, step.source)
        match step.store:
            case StoreName.LAKE:
                progress = self._progress_callback(step.name)
                return lake.restore_buckets(
                    self.machine.restorable_catalogue, settings, self.journal.plan, step, progress
                )
            case StoreName.APPLICATION_DATA if backups.describe_contents(step.destination):
                # The plan found the directory empty, and one rename fills it, so its contents are complete.
                return "by the interrupted run"
            case StoreName.APPLICATION_DATA:
                with stage_directory(Path(step.destination)) as new_dir:
                    return backups.restore(self._restore_request(step, str(new_dir))).contents

        request = self._restore_request(step, sources_of(settings, step.store)[step.source].get_secret_value())
        try:
            return backups.restore(request).contents
        except (errors.PermanentError, errors.VerificationError) as exc:
            if step.store is StoreName.REDIS:
                self.journal.warnings.append(f"Redis is not restored, so the cache starts empty: {exc}")
                return "nothing"
            if request.to != LATEST or not isinstance(exc, errors.NotFound):
                raise
            # The oplog after a gap cannot be applied, but that must not cost what precedes the gap.
            newest = backups.newest_entry().backup
            reach = contiguous_end(newest, self.machine.catalogue.logs(step.store, step.source, newest.incarnation))
            text = backups.restore(replace(request, to=str(reach.preceding))).contents
            self.journal.warnings.append(f"{step.name} is not at its latest point, because {exc.cause}: it has {text}")
            return text

    def _restore_request(self, step: RebuildStep, into: str) -> RestoreRequest:
        """Build the restore request of a step.

        Overwriting is approved: the plan found the destination empty, so any data there is from an interrupted run.
        """
        to = LATEST if self.journal.plan.target is None else step.at.isoformat()
        return RestoreRequest(
            to,
            into,
            datetime.now(UTC),
            is_approved=True,
            progress=self._progress_callback(step.name),
            with_sessions=self.machine.with_sessions,
        )

    def _record_step(self, step: RebuildStep, text: str) -> None:
        self.journal.details[step.name] = text
        self.journal.save(self.machine.directory)

    def reconcile(self, settings: Settings, actor: str, erase_again: return_to_service.EraseAgain) -> Reconciled:
        """Correct Tiering's metadata to match the restored data, and save the result with the rebuild's progress.

        The result is saved because running the correction again would not report every data loss again.
        """
        machine = self.machine
        now = datetime.now(UTC)
        machine.report("reconcile", "comparing the ledger with the other stores")
        with return_to_service.open_configured_stores(settings) as stores:
            if lock_count := lake.lock_by_policy(stores, machine.restorable_catalogue, self.journal.plan, now):
                machine.report(
                    "lake", f"locked {plural(lock_count, 'object')} by the policy: the backup records no locks"
                )
            reconciled = return_to_service.reconcile_restored(stores, now, actor, erase_again)
            self.journal.reconciled = reconciled
            with self._recording_problem():
                return_to_service.start_new_chain(stores)
            if self.journal.plan.is_logical:
                self.journal.warnings += return_to_service.reinstall_tables(stores)
        self.journal.save(machine.directory)
        return reconciled

    @contextmanager
    def archive_wal(self, settings: Settings) -> Iterator[None]:
        """Archive the WAL during the block, so that the new timeline is in the archive from its start."""
        if self.journal.plan.is_logical:  # a new cluster, whose archive begins with its first physical backup
            backups = backup.backups_to_take(settings, self.machine.catalogue, StoreName.POSTGRESQL, "main")
            backups.make_primary(settings.hot_pg_url)
            if StoreName.POSTGRESQL not in backup.read_strategy(settings).streamed:
                yield
                return

        with archiving_wal(self.machine.catalogue, settings.hot_pg_url, "main", self.problems):
            yield

    def back_up(self, settings: Settings) -> None:
        """Take a full backup of every store, because a restore starts a new history. A failure is only recorded."""
        catalogue = open_catalogue(settings)
        if self.machine.cluster:
            with self._recording_problem():
                confirm_primary(catalogue, StoreName.POSTGRESQL, "main", self.machine.cluster)
        for store in (rules.store for rules in backup.read_strategy(settings).stores):
            for source in sources_of(settings, store):
                name = str(store) if source == "main" else f"{store}/{source}"
                if name not in self.journal.backups:
                    self.machine.report(name, "taking a full backup")
                    with self._recording_problem():
                        self.journal.backups[name] = self._back_up_source(
                            settings, store, source, catalogue.expires_after
                        )
                        self.journal.save(self.machine.directory)
        with self._recording_problem():
            backup.mirror_catalogue(settings, catalogue)

    def _back_up_source(self, settings: Settings, store: StoreName, source: str, lease: timedelta) -> str:
        """Take a full backup of one source, and return its ID.

        If a backup died with the old machine or a killed run, wait for its lease to expire first.
        """
        deadline = time.monotonic() + 2 * lease.total_seconds()
        progress = self._progress_callback(str(store))
        while True:
            try:
                now = datetime.now(UTC)
                catalogue = self.machine.catalogue
                return backup.take_backup(settings, catalogue, store, BackupKind.FULL, source, now, progress).backup_id
            except errors.LeaseHeld as exc:
                if time.monotonic() > deadline:
                    raise
                progress(0, f"waiting for the lease of an interrupted backup to expire: {exc.cause}")
                time.sleep(LEASE_POLL_SECONDS)

    @contextmanager
    def _recording_problem(self) -> Iterator[None]:
        try:
            yield
        except errors.TieringError as exc:
            self.problems.append(str(exc))

    def _progress_callback(self, name: str) -> Progress:
        """Return a callback that reports what is being worked on, at most once in PROGRESS_SECONDS."""
        began = reported_at = time.monotonic()

        def progress(_count: int, subject: str) -> None:
            nonlocal reported_at
            if (now := time.monotonic()) - reported_at >= PROGRESS_SECONDS:
                reported_at = now
                self.machine.report(name, f"{now - began:.0f} s: {subject}")

        return progress
