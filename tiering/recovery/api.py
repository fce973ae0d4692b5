"""The recovery kit, opened for the command line and for tasks: bucket, key, ways to restore, servers to restore on.

Made from `RecoverySettings` alone: but for `describe_primary`, nothing here knows where the primary is.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from pydantic import SecretStr

from tiering import errors
from tiering.backup.api import backups_of
from tiering.backup.catalogue import Catalogue
from tiering.backup.interface import Restored, StoreBackups
from tiering.backup.sources import database_of
from tiering.backup.vault.opening import vault_of
from tiering.model.backup import StoreName
from tiering.model.recovery import DrillReport, Incident
from tiering.policy.backups import longest_pause, parse_strategy
from tiering.policy.parser import parse_policies
from tiering.policy.recovery import parse_objectives
from tiering.recovery import evidence
from tiering.recovery import notify as notices
from tiering.recovery import recover as recovery
from tiering.recovery import shapes as expect
from tiering.recovery.corruption import Check
from tiering.recovery.drill import run_drill
from tiering.recovery.evidence import signers_of
from tiering.recovery.plan.report import document_of
from tiering.recovery.run import Kit
from tiering.settings import RecoverySettings, Settings, load_recovery_settings, load_settings, read_policies
from tiering.stores.mongo.server.connection import with_database
from tiering.stores.opening import Stores, open_stores

NOWHERE = SecretStr("postgresql://nobody@127.0.0.1:1/nowhere")
"""Stands for a server that was not restored: what asks it gets a refusal at once."""


def kit_of(settings: RecoverySettings) -> Kit:
    """Put the kit together from what the bucket says is there.

    Raises:
        NotFound: nobody described the primary, so that names and objectives are not known.
        PolicyError: the policy file of then has no objectives.
    """
    vault = vault_of(settings)
    policies = expect.newest(vault).site.get("policies", "")
    return Kit(
        vault=vault,
        sources=backed_up_sources(Catalogue(vault), settings.scratch_dir),
        objectives=parse_objectives(policies, "the vault's policy file"),
        cadence=cadence_of(policies),
        opened=opened_copies,
    )


def backed_up_sources(catalogue: Catalogue, scratch_dir: Path | None) -> list[StoreBackups]:
    """Return the backups of every source that has any in the vault."""
    sources = {(listed.store, listed.source) for listed in catalogue.listed() if listed.exists}
    return [backups_of(catalogue, store, source, scratch_dir) for store, source in sorted(sources)]


def cadence_of(policies: str) -> dict[StoreName, timedelta]:
    """Say how often each store is backed up, by the owner's schedule."""
    strategy = parse_strategy(policies, "the vault's policy file")
    return {rules.store: min(longest_pause(schedule) for schedule in rules.schedules) for rules in strategy.stores}


@contextmanager
def opened_copies(site: Mapping[str, str], copies: Sequence[Restored]) -> Iterator[Stores]:
    """Open restored servers as the platform opens its own."""
    urls = {f"{copy.store}/{copy.source}": copy.url for copy in copies}
    values: dict[str, Any] = {"s3_url": "http://127.0.0.1:1", "s3_access_key": "none", "s3_secret_key": "none"}
    for tier in ("hot", "warm"):
        url = urls.get("postgresql/main") or urls.get(f"postgresql/{tier}")
        values[f"{tier}_pg_url"] = with_database(url, site[f"{tier}_pg"]) if url else NOWHERE
        url = urls.get("mongodb/main") or urls.get(f"mongodb/{tier}")
        if url and site.get(f"{tier}_mongo"):
            values[f"{tier}_mongo_url"] = with_database(url, site[f"{tier}_mongo"])
    for copy in copies:
        if copy.store is StoreName.LAKE:
            values |= {key: copy.facts[key] for key in ("s3_url", "s3_access_key", "s3_secret_key")}
    values |= {key: site[key] for key in ("lake_bucket", "files_bucket") if key in site}
    settings = Settings(_env_file=None, **values)  # type: ignore[call-arg]
    with open_stores(settings, parse_policies(site["policies"], "the vault's policy file")) as stores:
        yield stores


# -- what commands and tasks do ------------------------------------------------------------------------------------


def drill(
    tier: int, incident: Incident, seed: int, incident_at: datetime, check: str | None, *, is_quick: bool = False
) -> DrillReport:
    """Run one drill with the kit of this machine.

    Where this machine reaches the primary, it is described meanwhile: a table that was changed since the last time, as
    by a migration, would else seem to come back wrong.
    """
    kit = kit_of(load_recovery_settings())
    with ThreadPoolExecutor(1, "describe") as beside:
        beside.submit(_describe_if_there)
        return run_drill(
            kit, tier, incident, seed=seed, incident_at=incident_at, check=_check(check), is_quick=is_quick
        )


def _describe_if_there() -> None:
    with suppress(errors.TieringError):
        describe_primary()


def _check(statement: str | None) -> Check | None:
    if statement is None:
        return None
    from tiering.stores.postgres.connection import Postgres, fetch

    def is_good(restored: Restored) -> bool:
        site = expect.newest(vault_of(load_recovery_settings())).site
        with (
            closing(Postgres(with_database(restored.url, site["hot_pg"]), "restored PostgreSQL")) as database,
            database.transaction("check", "restored PostgreSQL", read_only=True) as connection,
        ):
            return not fetch(connection, statement)

    return is_good


def keep_evidence(report: DrillReport, file: Path | None = None) -> str:
    """Sign a report and keep it; return its name in the vault."""
    settings = load_recovery_settings()
    evidence.keep(vault_of(settings), signers_of(settings)[0], report.drill_id, document_of(report), file)
    return f"{evidence.PREFIX}{report.drill_id}.json"


def tell(notice: notices.Notice) -> tuple[notices.Delivery, ...]:
    """Tell people through the channels of the settings."""
    return notices.tell(load_recovery_settings().notify_urls, notice)


def history() -> list[tuple[str, dict[str, Any]]]:
    """Return all evidence of the vault, verified."""
    return evidence.history(vault_of(load_recovery_settings()), trusted_keys())


def trusted_keys() -> list[str]:
    """Return the public keys that evidence made here verifies with."""
    return [signer.public for signer in signers_of(load_recovery_settings())]


def plan_recovery(to: str, into: Mapping[str, str]) -> recovery.RecoveryPlan:
    """Plan a recovery with the kit of this machine."""
    settings = load_recovery_settings()
    return recovery.plan_recovery(backed_up_sources(Catalogue(vault_of(settings)), settings.scratch_dir), to, into)


def recover(
    to: str, into: Mapping[str, str], plan: recovery.RecoveryPlan, approved_by: str
) -> list[recovery.Recovered]:
    """Carry a recovery out with the kit of this machine."""
    settings = load_recovery_settings()
    return recovery.recover(
        backed_up_sources(Catalogue(vault_of(settings)), settings.scratch_dir), into, plan, approved_by
    )


def describe_primary() -> bool:
    """Store a description of the primary in the vault; return whether it differs from the newest one there.

    Raises:
        SettingsError: there is no key, and so no vault.
    """
    settings = load_settings()
    if settings.backup_key is None:
        raise errors.SettingsError("describe", "the primary", "TIERING_BACKUP_KEY is not set")
    text = read_policies(settings.policies)
    site = site_of(settings, text)
    with open_stores(settings, parse_policies(text, str(settings.policies))) as stores:
        described = expect.take(stores, site, datetime.now(UTC))
    return expect.keep(vault_of(load_recovery_settings()), described)


def site_of(settings: Settings, policies: str) -> dict[str, str]:
    """Name databases and buckets: what a restored server is asked by. No secret."""
    site = {"lake_bucket": settings.lake_bucket, "files_bucket": settings.files_bucket, "policies": policies}
    if settings.app_data_dir is None:
        site[expect.WITHOUT] = StoreName.APPLICATION_DATA
    for key in ("hot_pg", "warm_pg", "hot_mongo", "warm_mongo"):
        url: SecretStr | None = getattr(settings, f"{key}_url")
        if url is not None:
            site[key] = database_of(url)
    site.setdefault("warm_mongo", site.get("hot_mongo", ""))
    return site
