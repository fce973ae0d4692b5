"""The entry points for running a disaster recovery, testing one, and storing the test reports.

CLI commands and Prefect tasks call these functions. The functions need only the location of the backups and their
encryption key (`RecoverySettings`).

A recovery test (a drill) compares the restored servers with a saved description of production. If production is
reachable, the test also updates that description. A real recovery of the configured servers ends by correcting
Tiering's metadata to match the restored data.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path
from typing import Any

from tiering import errors
from tiering.backup import Catalogue, RestoredStore, StoreBackups, Vault, open_vault
from tiering.backup.api import PITR_STORES, backups_of
from tiering.context import load_policies
from tiering.hooks.loader import load_platform
from tiering.lifecycle.compliance import read_backed_up
from tiering.lifecycle.plan import ErasureRequest, HoldChange, holds_in_force
from tiering.model.backup import PLATFORM, StoreName
from tiering.model.recovery import Destinations, DrillReport, Incident, Recovery, RecoveryOutcome
from tiering.policy.backups import longest_pause, parse_strategy
from tiering.policy.recovery import RECOVERIES, find_objectives, parse_objectives
from tiering.recovery import baseline, evidence, recover
from tiering.recovery.baseline import site_of as site_of
from tiering.recovery.corruption import SearchResult, find_last_good
from tiering.recovery.drill import RecoveryDrill, run_stages
from tiering.recovery.evidence import signers_of
from tiering.recovery.health import inspect_source
from tiering.recovery.notify import Delivery, Notice, send_notification
from tiering.recovery.plan import destinations
from tiering.recovery.plan.report import document_of
from tiering.recovery.return_to_service import EraseAgain
from tiering.recovery.run import DrillKit
from tiering.settings import RecoverySettings, load_recovery_settings, load_settings, load_url, read_policies
from tiering.stores.keyring import Keyring
from tiering.stores.mongo.server.connection import with_database
from tiering.stores.objects.backups import open_backup_location
from tiering.stores.postgres.connection import Postgres, fetch


def build_drill_kit(settings: RecoverySettings) -> DrillKit:
    """Load what a disaster recovery test needs from the backup repository: backups, RTO/RPO targets and schedules.

    Raises:
        NotFound: The repository has no saved description of production, so database names and targets are unknown.
        PolicyError: The saved policy file defines no recovery objectives.
    """
    vault = open_vault(settings, for_transfer=True)
    file = "the policy file in the backups"
    policies = baseline.read_newest(vault).site.get("policies", "")
    sources = backed_up_sources(Catalogue(vault), settings.scratch_dir)
    objectives = parse_objectives(policies, file)
    strategy = parse_strategy(policies, file)
    cadence = {rules.store: min(map(longest_pause, rules.schedules)) for rules in strategy.stores}
    return DrillKit(
        vault, sources, objectives, cadence, frozenset(cadence.keys() & PITR_STORES).difference(strategy.archived)
    )


def backed_up_sources(catalogue: Catalogue, scratch_dir: Path | None) -> list[StoreBackups]:
    """Return a `StoreBackups` for each server, bucket or directory that has backups, except TradingAgents-CN's."""
    sources = {(listed.store, listed.source) for listed in catalogue.list_backups() if listed.exists}
    return [
        backups_of(catalogue, store, source, scratch_dir) for store, source in sorted(sources) if source != PLATFORM
    ]


def run_configured_drill(
    tier: int,
    incident: Incident,
    seed: int | None,
    incident_at: datetime | None,
    check: str | None,
    *,
    is_quick: bool = False,
) -> DrillReport:
    """Run a complete disaster recovery test (a drill), and return its report. `open_drill` explains the arguments."""
    with open_drill(tier, incident, seed, incident_at, check, is_quick=is_quick) as recovery_drill:
        return run_stages(recovery_drill)


@contextmanager
def open_drill(
    tier: int,
    incident: Incident,
    seed: int | None,
    incident_at: datetime | None,
    check: str | None,
    *,
    is_quick: bool = False,
) -> Iterator[RecoveryDrill]:
    """Prepare a disaster recovery test (a drill), and stop its temporary servers after the `with` block.

    `tier` is the number of the recovery group to test. `check` is an SQL query that returns only corrupt rows. The
    default `seed` is derived from the date of the simulated incident.

    If production is reachable, its saved description (the baseline) is updated in the background. Otherwise a table
    that a migration has changed since the last update would be reported as wrongly restored. If the policy file has
    changed, the update happens before the test begins.

    Raises:
        PolicyError: The policy file defines no recovery groups.
        BadArgument: The policy file has no such group, or the incident is in the future.
    """
    seed = (incident_at or datetime.now(UTC)).toordinal() if seed is None else seed
    settings = load_recovery_settings()
    if _has_other_policy(open_vault(settings)):
        _try_update_baseline()
    try:
        kit = build_drill_kit(settings)
    except errors.KeyMissing:
        # If backups are readable, the key was replaced and the heartbeat has not saved a baseline with it yet.
        if Catalogue(open_vault(settings)).readable_entries():
            _try_update_baseline()
        kit = build_drill_kit(settings)

    is_good = None if check is None else partial(_finds_no_rows, kit.vault, check)
    with ThreadPoolExecutor(1, "describe") as background:
        recount = cache(partial(_try_update_baseline, recount=True))
        kit = replace(kit, await_baseline=background.submit(_try_update_baseline).result, recount=recount)
        recovery_drill = RecoveryDrill(
            kit, tier, incident, seed=seed, incident_at=incident_at, check=is_good, is_quick=is_quick
        )
        with closing(recovery_drill):
            yield recovery_drill


def describe_missing_tier(tier: int) -> str:
    """Return a message if the local policy file does not define recovery group `tier`, and otherwise "".

    The result is also "" if the policy file or the settings cannot be loaded.
    """
    with suppress(errors.PolicyError, errors.SettingsError):
        file = load_settings().policies
        load_policies(file)
        objectives = find_objectives(read_policies(file), str(file))
        if objectives is None or tier > len(objectives.tiers):
            return f"the policy file has no recovery group {tier}, so no drill was run"
    return ""


def _has_other_policy(vault: Vault) -> bool:
    """Return whether the local policy file differs from the copy that was last saved in the backup repository.

    The result is False on a machine without production's settings.
    """
    with suppress(errors.TieringError):
        text = read_policies(load_settings().policies)
        try:
            return baseline.read_newest(vault).site.get("policies") != text
        except errors.NotFound:
            # True makes the caller write a baseline, which must not go to an empty or mistyped backup location.
            return bool(Catalogue(vault).readable_entries())
    return False


def _try_update_baseline(*, recount: bool = False) -> None:
    with suppress(errors.TieringError):
        baseline.update_baseline(recount=recount)


def _finds_no_rows(vault: Vault, statement: str, restored: RestoredStore) -> bool:
    url = restored.databases.get("hot_pg") or with_database(restored.url, baseline.read_newest(vault).site["hot_pg"])
    with (
        closing(Postgres(url, "restored PostgreSQL")) as database,
        database.transaction("check", "restored PostgreSQL", read_only=True) as connection,
    ):
        return not fetch(connection, statement)


def store_evidence(report: DrillReport, file: Path | None = None) -> str:
    """Sign the report of a disaster recovery test, store it in the backup repository, and return its object name."""
    settings = load_recovery_settings()
    evidence.store_record(open_vault(settings), signers_of(settings)[0], report.drill_id, document_of(report), file)
    return f"{evidence.PREFIX}{report.drill_id}.json"


def send_notice(notice: Notice) -> tuple[Delivery, ...]:
    """Send a notification to the configured channels."""
    return send_notification(load_recovery_settings().notify_urls, notice)


def read_evidence_history() -> list[tuple[str, dict[str, Any]]]:
    """Read and verify all signed drill and recovery records in the backup repository."""
    return evidence.read_evidence_history(open_vault(load_recovery_settings()), trusted_keys())


def trusted_keys() -> list[str]:
    """Return the public keys that verify this installation's signed drill and recovery records."""
    return [signer.public_key for signer in signers_of(load_recovery_settings())]


def choose_destinations(
    incident: Incident, stores: Sequence[StoreName], into: Mapping[str, str], directory: Path
) -> Destinations:
    """Inspect the configured servers and buckets, and choose which of them to restore after an incident, and where.

    Raises:
        NotFound: There are no backups.
    """
    sources = _open_sources()
    if not sources:
        raise errors.NotFound("recover from", incident, "there are no backups", "Check the backup location and key.")

    recoveries: Mapping[Incident, Recovery] = RECOVERIES
    with suppress(errors.TieringError):  # a recovery needs neither a baseline nor recovery tiers
        recoveries = build_drill_kit(load_recovery_settings()).objectives.recoveries
    settings = None
    with suppress(errors.SettingsError):
        settings = load_settings()

    to_inspect = [backups for backups in sources if backups.store in stores or not (stores or into)]
    with ThreadPoolExecutor(len(sources), "inspect") as pool:  # each unreachable server costs a timeout
        statuses = list(pool.map(partial(inspect_source, settings), to_inspect))
    parent = str(directory.expanduser().absolute())
    return destinations.choose_destinations(statuses, incident, recoveries[incident], stores, into, parent)


def find_last_good_time(check: str) -> SearchResult:
    """Find the last time before a data corruption, by running the SQL query `check` on test restores of PostgreSQL.

    The data counts as good at a time when the query returns no rows.

    Raises:
        NotFound: There is no such time, or PostgreSQL has no backups.
    """
    backups = next((backups for backups in _open_sources() if backups.store is StoreName.POSTGRESQL), None)
    if backups is None:
        raise errors.NotFound(
            "search",
            "last good point",
            "the search runs a PostgreSQL query on restored backups, but PostgreSQL has no backups",
            "Specify the recovery target yourself in the parameter `to`.",
        )
    vault = backups.catalogue.vault
    window = backups.window()
    is_good = partial(_finds_no_rows, vault, check)
    result = find_last_good(backups, window, window.ends, baseline.read_newest(vault).site, 0, is_good)
    if result.at is None:
        hint = (
            "Either the corruption is older than the backups, or the check query is wrong. Specify the recovery "
            "target yourself in the parameter `to`."
        )
        raise errors.NotFound("search", "last good point", result.text, hint)
    return result


def plan_recovery(
    to: str, into: Mapping[str, str], timeline: int | None = None, cluster: str = "", with_sessions: bool = False
) -> recover.RecoveryPlan:
    """Plan a recovery to the time `to` from the configured backups, without changing anything.

    `into` maps each system to restore, such as `postgresql`, to its destination.
    """
    plan = recover.plan_recovery(_open_sources(), to, _resolve_destinations(into), timeline, cluster)
    plan = replace(plan, with_sessions=with_sessions)
    if any(step.store is StoreName.POSTGRESQL for step in plan.steps):
        return replace(plan, warnings=(*plan.warnings, *load_platform().postgres_recovery_warnings(plan.at)))
    return plan


def open_recovery(
    into: Mapping[str, str], plan: recover.RecoveryPlan, approved_by: str, actor: str
) -> AbstractContextManager[recover.RecoveryRun]:
    """Begin an approved recovery from the configured backups, and return a context manager that yields its stages."""
    return recover.open_recovery(_open_sources(), _resolve_destinations(into), plan, approved_by, actor)


def finish_recovery(run: recover.RecoveryRun, at: datetime, actor: str, erase_again: EraseAgain) -> RecoveryOutcome:
    """Finish a recovery to the time `at`, and return its outcome.

    If Tiering's metadata cannot be corrected yet, the outcome's notes list the legal holds and erasures that will be
    applied again when it is.
    """
    outcome = run.finish(actor, erase_again)
    if outcome.reconciled is None and outcome.notes:
        return replace(outcome, notes=(*outcome.notes, *list_later_holds_and_erasures(at)))
    return outcome


def run_recovery(
    into: Mapping[str, str], plan: recover.RecoveryPlan, approved_by: str, actor: str, erase_again: EraseAgain
) -> RecoveryOutcome:
    """Carry out an approved recovery plan: restore each system, then return the restored systems to service."""
    with open_recovery(into, plan, approved_by, actor) as run:
        for source in run.sources:
            run.restore(source)
        return finish_recovery(run, plan.at, actor, erase_again)


def list_later_holds_and_erasures(at: datetime) -> list[str]:
    """Describe the legal holds and erasures made after `at`, which a recovery to that time temporarily undoes."""
    settings = load_recovery_settings()
    location = open_backup_location(settings), Keyring(settings.backup_key)
    try:
        holds = holds_in_force(read_backed_up(*location, HoldChange))
        erasures = {
            request.opened_at for request in read_backed_up(*location, ErasureRequest) if request.opened_at > at
        }
    except errors.TieringError as exc:
        return [f"Later holds and erasures could not be listed: {exc}"]
    later_holds = [hold for changes in holds.values() for hold in changes if hold.placed_at and hold.placed_at > at]
    texts = []
    for hold in later_holds:
        unit_suffix = f"/{hold.begin:%F}" if hold.begin else ""
        texts.append(f"the hold on {hold.dataset}{unit_suffix} ({hold.reason})")
    texts += [f"the erasure of {opened_at.astimezone(UTC):%F %TZ}" for opened_at in sorted(erasures)]
    return [f"The reconcile will apply again: {text}." for text in texts]


def _resolve_destinations(into: Mapping[str, str]) -> dict[str, str]:
    """Replace each restore destination of the form `env:NAME` with the value of that environment variable."""
    return {
        store: load_url(place.removeprefix("env:")).get_secret_value() if place.startswith("env:") else place
        for store, place in into.items()
    }


def _open_sources() -> list[StoreBackups]:
    settings = load_recovery_settings()
    return backed_up_sources(Catalogue(open_vault(settings, for_transfer=True)), settings.scratch_dir)
