"""Take and verify the first backups of a new installation right away, instead of waiting for the schedules.

For each system to back up, such as PostgreSQL, this module starts a run of the deployment `backup/<store>-full` with
the tag `first-backup`. That run does nothing if a backup has already passed a test restore. Otherwise it verifies the
backup that the WAL or oplog archiver has taken, or takes a backup if none exists.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from contextlib import closing
from datetime import UTC, datetime, timedelta

from deployments.changes import CREATED, ServerChange
from tiering.backup import api, sources_to_back_up
from tiering.config.prefect_api import FIRST_BACKUP_TAG, UNFINISHED, Entry, PrefectServer, read_mark
from tiering.context.saved_policy import SavedPolicy
from tiering.errors import TieringError
from tiering.model.backup import StoreName
from tiering.process.service import Reporter
from tiering.settings import Settings, configured_policies, load_settings, require_prefect_server
from tiering.stores.ledger.installation import is_ledger_installed
from tiering.stores.postgres.connection import Postgres

FIRST_DELAY_SECONDS = 0.1
POLL_SECONDS = 5.0
RETRY_SECONDS = 60.0
STAGGER = timedelta(minutes=1)


def schedule_first_backups(server: PrefectServer, changes: Iterable[ServerChange]) -> None:
    """Schedule a first run of each full-backup deployment that a deploy has just created, one minute apart."""
    new_names = {change.name for change in changes if change.kind == "deployment" and change.action == CREATED}
    start_at = datetime.now(UTC)
    for store in StoreName:
        if _deployment_name(store) in new_names and (deployment := _find_scheduled(server, store)):
            start_at += STAGGER
            _create_run(server, deployment, start_at)


class FirstBackups:
    """Starts the first backup of each store, once `tiering install` has been run.

    The backups run one at a time, so that the worker keeps a free slot. A failure raises an alert, and is retried by
    the regular schedule or at the next start of the services.
    """

    def __init__(self, log: Reporter) -> None:
        self._log = log
        self._started: set[tuple[StoreName, bool]] = set()
        """The (store, already had a backup) pairs for which a run was started.

        A store may need a second run, because its run is skipped while an archiver is taking the first backup.
        """

    def run(self, stop: threading.Event) -> None:
        """Start the first backups, and again whenever the policy has changed, until `stop` is set."""
        policy = SavedPolicy(configured_policies())
        policy.poll()
        while not stop.wait(POLL_SECONDS):
            if text := policy.poll():
                policy.applied = text
                self._run_until_verified(stop)

    def _run_until_verified(self, stop: threading.Event) -> None:
        delay = FIRST_DELAY_SECONDS
        last_error = ""
        while delay and not stop.wait(delay):
            try:
                delay = self.advance()
            except TieringError as exc:
                if str(exc) != last_error:
                    self._log(f"the first backups have to wait: {exc}")
                delay = RETRY_SECONDS
                last_error = str(exc)

    def advance(self) -> float:
        """Start the next first backup if it is time to. Return the seconds until the next call, or 0 if all are
        done.
        """
        settings = load_settings()
        if settings.backup_key is None or not api.read_strategy(settings).stores:
            return 0.0
        if not _is_installed(settings):
            return POLL_SECONDS
        if not (untested := _find_untested(settings)):
            self._log("every store has a verified backup")
            return 0.0
        with closing(require_prefect_server()) as server:
            unfinished = {"type": {"any_": ["SCHEDULED", *UNFINISHED]}}
            for store, has_backup in untested:
                if (store, has_backup) in self._started or not (deployment := _find_scheduled(server, store)):
                    continue
                filters = {"tags": {"all_": [FIRST_BACKUP_TAG]}, "state": unfinished}
                if not server.request("POST", "/flow_runs/count", {"flow_runs": filters}):
                    _create_run(server, deployment, datetime.now(UTC))
                    self._started.add((store, has_backup))
                    self._log(f"started the first backup of {store}")
                return POLL_SECONDS
        return RETRY_SECONDS


def _is_installed(settings: Settings) -> bool:
    with (
        closing(Postgres(settings.warm_pg_url, "warm PostgreSQL")) as database,
        database.transaction("inspect", "the ledger", read_only=True) as connection,
    ):
        return is_ledger_installed(connection)


def _find_untested(settings: Settings) -> list[tuple[StoreName, bool]]:
    """List the databases and buckets that have no verified backup yet, and whether each has any backup at all."""
    _, catalogue = api.open_configured_catalogue()
    untested = []
    for strategy in api.read_strategy(settings).stores:
        store = strategy.store
        sources = sources_to_back_up(settings, strategy.store)
        if not all(api.has_proven_backup(catalogue, store, source) for source in sources):
            untested.append((store, any(entry.exists for entry in catalogue.list_backups(store))))
    return untested


def _deployment_name(store: StoreName) -> str:
    return f"backup/{store}-full".replace("_", "-")


def _find_scheduled(server: PrefectServer, store: StoreName) -> Entry | None:
    """Find the Prefect deployment for a database's full backups. Return None if a user has switched it off."""
    deployment = server.find("/deployments/name", _deployment_name(store))
    if deployment is None or not read_mark(deployment) or deployment["paused"]:
        return None
    return deployment if any(schedule["active"] for schedule in deployment["schedules"]) else None


def _create_run(server: PrefectServer, deployment: Entry, start_at: datetime) -> None:
    state = {"type": "SCHEDULED", "state_details": {"scheduled_time": start_at.isoformat()}}
    run = {"state": state, "tags": [FIRST_BACKUP_TAG], "parameters": {"proof": True}}
    server.request("POST", f"/deployments/{deployment['id']}/create_flow_run", run)
