"""Recover a Docker Compose installation (infra/compose.yaml) by restoring backups into its volumes.

The recovery has two phases, because no container may start or stop another container. First, the Compose service
`recover` restores the data while PostgreSQL is down. Then the service `finish-recovery` completes the recovery during
the next `compose up`, before any flow runs.

A progress file in the scratch volume passes the state from the first phase to the second. The file also lets a repeated
command continue with the systems that have not been restored yet. See docs/runbooks/compose.md.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path

from pydantic import TypeAdapter

from tiering import errors
from tiering.backup import IN_PLACE, addresses_of, open_catalogue, sources_of
from tiering.model.backup import StoreName
from tiering.model.recovery import RecoveryOutcome
from tiering.process.files import replace_file
from tiering.process.service import Reporter
from tiering.recovery import api
from tiering.recovery.finish import finish_configured_stores
from tiering.recovery.rebuild.survey import require_no_archiver
from tiering.recovery.recover import RecoveryPlan
from tiering.recovery.return_to_service import RECONCILED_STORES, EraseAgain
from tiering.settings import load_recovery_settings, load_settings
from tiering.stores.owner.ledger import is_listening

RUNBOOK = "docs/runbooks/compose.md"
NEXT_STEP = "Run `compose up -d`: it starts PostgreSQL, and finishes the recovery before any flow runs."

_SERVERS = {
    "mongodb/main": "env:TIERING_HOT_MONGO_URL",
    "redis/main": "env:TIERING_REDIS_URL",
    "lake/main": IN_PLACE,
}
_POSTGRES = "postgresql/main"


@dataclass(frozen=True, slots=True)
class ComposeRequest:
    """The options for recovering a Docker Compose installation.

    If `stores` is empty, PostgreSQL, MongoDB and the S3 buckets are restored, provided that they have backups.
    """

    to: str
    stores: tuple[StoreName, ...] = ()
    timeline: int | None = None
    cluster: str = ""
    with_sessions: bool = False

    def __str__(self) -> str:
        options = [("to", self.to), *(("store", store) for store in self.stores)]
        options += [("timeline", str(self.timeline or "")), ("cluster", self.cluster)]
        text = " ".join(f"--{name} '{value}'" for name, value in options if value)
        return f"{text} --sessions" if self.with_sessions else text


@dataclass(frozen=True, slots=True)
class _Journal:
    """The saved progress of a Docker Compose recovery that was approved but has not finished.

    Attributes:
        pending: The servers and buckets that have not been restored yet.
        phrase: The confirmation phrase with which the operator approved overwriting data, or "" if none was needed.
    """

    request: ComposeRequest
    at: datetime
    pending: tuple[str, ...]
    phrase: str = ""


class ComposeRecovery:
    """The recovery of one Compose project. `data_dir` is where its PostgreSQL volume is mounted."""

    def __init__(self, data_dir: Path, actor: str, report: Reporter) -> None:
        self._data_dir = data_dir
        self._actor = actor
        self._report = report
        self._settings = load_settings()
        self._file = (self._settings.scratch_dir or Path()) / "recovery.json"
        self._journal = TypeAdapter(_Journal).validate_json(self._file.read_bytes()) if self._file.exists() else None

    def continues(self, request: ComposeRequest) -> bool:
        """Return whether a request repeats the unfinished recovery."""
        return self._journal is not None and self._journal.request == request and bool(self._journal.pending)

    def repeats_approval(self, request: ComposeRequest, plan: RecoveryPlan, confirm: str) -> bool:
        """Return whether the confirmation phrase of an interrupted recovery also approves resuming it.

        `confirm` must equal the original phrase, and list every store that the remaining steps would overwrite.
        """
        if self._journal is None or not self.continues(request) or confirm != self._journal.phrase:
            return False
        return all(step.store in confirm.split() for step in plan.steps if step.occupant)

    def plan(self, request: ComposeRequest) -> RecoveryPlan:
        """Plan the recovery of a Docker Compose installation, or the rest of an interrupted recovery.

        Raise BadArgument or NotFound if the backups cannot be restored as requested.
        """
        if self._journal and self.continues(request):
            sources = self._journal.pending
            # `latest` must stay the time of the stores that are restored. The lake alone has no such time.
            to = self._journal.at.isoformat() if sources != ("lake/main",) else "latest"
            request = (
                replace(request, to=to)
                if _POSTGRES in sources
                else ComposeRequest(to, with_sessions=request.with_sessions)
            )
        else:
            sources = self._choose_sources(request.stores)
            self._require_pending_included(sources)
        if _POSTGRES in sources and not self._find_running():
            # A killed container leaves this file, whose process ID means nothing in another container.
            (self._data_dir / "postmaster.pid").unlink(missing_ok=True)
        return api.plan_recovery(
            request.to, self._destinations(sources), request.timeline, request.cluster, request.with_sessions
        )

    def restore(self, request: ComposeRequest, plan: RecoveryPlan, approved_by: str) -> RecoveryOutcome:
        """Restore the databases and buckets in an approved recovery plan into the Docker Compose volumes.

        Raises:
            HeldError: This Compose project, or another one with the same backup location, is still running.
        """
        if running := self._find_running():
            raise errors.HeldError("recover", plan.moment, f"{running} is still running", "Run `compose down` first.")
        if any(step.store is StoreName.POSTGRESQL and not step.occupant for step in plan.steps):
            # Every host has its PostgreSQL at the same address, so ownership cannot reveal that the old one is alive.
            require_no_archiver(open_catalogue(load_recovery_settings()), lambda _, text: self._report(text))

        sources = tuple(f"{step.store}/{step.source}" for step in plan.steps)
        journal = _Journal(request, plan.at, sources, plan.phrase)
        if self._journal and self.continues(request):
            journal = self._journal
        results = []
        with api.open_recovery(self._destinations(sources), plan, approved_by, self._actor) as run:
            self._save(journal)
            for source in run.sources:
                self._report(f"restoring {source}")
                results.append(run.restore(source, is_started_by_hand=False))
                if not results[-1].is_good:
                    return RecoveryOutcome(results, notes=(_describe_ways_out(request),))
                journal = replace(journal, pending=tuple(name for name in journal.pending if name != source))
                self._save(journal)
        notes = api.list_later_holds_and_erasures(journal.at)
        if self._settings.platform_url:
            notes.append("The MongoDB and files of TradingAgents-CN are not included: docs/tradingagents/recovery.md.")
        return RecoveryOutcome(results, notes=(*notes, NEXT_STEP))

    def abandon(self) -> RecoveryOutcome:
        """Give up an interrupted Docker Compose recovery, and keep the databases as they are.

        If some systems were not restored, the next `compose up` still corrects Tiering's metadata to match them. If all
        were restored, that final step is skipped, and Tiering refuses to move data until `tiering reconcile` has run.
        """
        if self._journal and self._journal.pending:
            self._save(replace(self._journal, pending=()))
            return RecoveryOutcome([], notes=(NEXT_STEP,))
        self._file.unlink(missing_ok=True)
        return RecoveryOutcome([], notes=("`compose up -d` will start without finishing a recovery.",))

    def finish(self, erase_again: EraseAgain) -> RecoveryOutcome:
        """Run the final steps of a Docker Compose recovery once the servers are up, if a recovery is waiting for them.

        Raises:
            HeldError: The recovery was interrupted, so not all systems were restored to the same time.
        """
        if self._journal is None:
            return RecoveryOutcome([], notes=("No recovery is unfinished.",))
        if self._journal.pending:
            cause = f"the interrupted recovery has not restored {', '.join(self._journal.pending)}"
            raise errors.HeldError("finish", "the recovery", cause, _describe_ways_out(self._journal.request))
        outcome = finish_configured_stores(self._actor, erase_again, self._report)
        # Lost rows or a failed backup stop one `compose up`, so that they are noticed, but never the next.
        self._file.unlink()
        if outcome.loss or outcome.unfinished:
            return replace(outcome, notes=(*outcome.notes, "To start nevertheless, repeat `compose up -d`."))
        return outcome

    def _require_pending_included(self, sources: tuple[str, ...]) -> None:
        """Refuse to replace an interrupted recovery by one that would leave some of its stores unrestored."""
        if self._journal and (left_out := sorted(set(self._journal.pending) - set(sources))):
            cause = f"an interrupted recovery has not restored {', '.join(left_out)}"
            raise errors.BadArgument("recover", ", ".join(sources), cause, _describe_ways_out(self._journal.request))

    def _choose_sources(self, stores: tuple[StoreName, ...]) -> tuple[str, ...]:
        backed_up = api.backed_up_sources(open_catalogue(load_recovery_settings()), self._settings.scratch_dir)
        chosen = [backups for backups in backed_up if backups.store in (stores or RECONCILED_STORES)]
        chosen = [backups for backups in chosen if backups.source in sources_of(self._settings, backups.store)]
        if missing := set(stores or [StoreName.POSTGRESQL]) - {backups.store for backups in chosen}:
            hint = "Check the backup location in .env."
            raise errors.BadArgument(
                "recover", ", ".join(sorted(missing)), "the backup location has no backups of this store", hint
            )

        is_local = all(address.startswith(("127.0.0.1:", "localhost:")) for address in self._postgres_addresses())
        if not is_local or not self._data_dir.is_dir():
            hint = (
                f"Run the recovery through the Compose service `recover` ({RUNBOOK}). If you run your own servers, "
                "see docs/runbooks/restore.md."
            )
            raise errors.BadArgument(
                "recover",
                "in Compose",
                "the volume of the configured PostgreSQL is not mounted where this command runs",
                hint,
            )
        for backups in chosen:
            if backups.is_logical or backups.subject not in (_POSTGRES, *_SERVERS):
                cause = (
                    "this server's backups are logical (pg_dump), and cannot be restored into a volume"
                    if backups.is_logical
                    else "this store is not in a volume of Compose"
                )
                raise errors.BadArgument("recover", backups.subject, cause, f"See the special cases in {RUNBOOK}.")
        return tuple(backups.subject for backups in chosen)

    def _destinations(self, sources: tuple[str, ...]) -> dict[str, str]:
        places = _SERVERS | {_POSTGRES: str(self._data_dir)}
        return {source: places[source] for source in sources}

    def _postgres_addresses(self) -> frozenset[str]:
        return addresses_of(self._settings.hot_pg_url)

    def _find_running(self) -> str | None:
        """Return the name of a running container that must be stopped before a recovery, or None.

        Ports are probed: Tiering's containers share the host's network, on which PostgreSQL publishes its port.
        """
        if any(map(is_listening, self._postgres_addresses())):
            return "PostgreSQL"
        return "the container `services`" if is_listening(self._settings.monitor_listen) else None

    def _save(self, journal: _Journal) -> None:
        with replace_file(self._file) as file:
            file.write(TypeAdapter(_Journal).dump_json(journal))


def _describe_ways_out(request: ComposeRequest) -> str:
    return (
        f"To continue, run `compose down` and `compose run --rm recover {request}`. "
        "To keep the stores as they are, run `compose run --rm recover --abandon`."
    )
