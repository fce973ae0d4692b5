"""Inspect the backups and this machine in order to plan `tiering rebuild`.

This step changes nothing in the installation's directory.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import cached_property
from pathlib import Path
from typing import cast

from pydantic import SecretStr

from tiering import errors
from tiering.backup import (
    Catalogue,
    StoreBackups,
    database_of,
    find_lost_buckets,
    open_bucket,
    read_inventory,
    servers_of,
)
from tiering.backup.api import backups_of
from tiering.embedded import (
    OPTIONAL_SERVICES,
    REGIONS,
    SERVICES,
    USER,
    Report,
    StackState,
    choose_program,
    inherited_environment,
    is_port_free,
)
from tiering.model.backup import IDLE_UPLOAD_SECONDS_MAX, PLATFORM, StoreName
from tiering.model.buckets import describe_location, is_directory, is_s3, parse_lake
from tiering.policy.usage import MONGODB, used_stores
from tiering.recovery.rebuild import configuration, dump
from tiering.recovery.rebuild.plan import (
    RebuildPlan,
    RebuildStep,
    choose_point,
    current_sources,
    find_logins,
    format_point,
    sort_steps,
)
from tiering.recovery.rebuild.vault_cutoff import EarlierCatalogue, find_cutoff
from tiering.settings import ENV_FILE, RecoverySettings, load_url
from tiering.stores.mongo.server.connection import url_addresses

EMBEDDED = "embedded"
DEFAULT_APP_DATA = Path("app-data")
RECENT = timedelta(minutes=2)
WATCH_SECONDS = 4.0
"""The seconds between looks at the WAL archive, while checking that the old installation no longer writes to it."""

_OWN_SERVERS = (
    "Restore onto your own servers with `tiering recover --to TIME --into STORE=PLACE` "
    "(docs/runbooks/lost-own-servers.md)."
)


@dataclass(frozen=True)
class RebuildMachine:
    """The environment and options of `tiering rebuild`, which creates an installation in the working directory.

    Attributes:
        directory: The data directory of the embedded servers.
        kit: The location of the backups and their encryption key.
        given: The services that are external rather than embedded, because the environment has their URLs.
        timeline: The PostgreSQL timeline to follow. The default is the primary's timeline at the target time.
        cluster: The system identifier of the PostgreSQL cluster to restore, if several were backed up.
        cutoff: The time after which backups belong to a later installation and are ignored.
        with_sessions: Whether to restore the login sessions in Redis.
    """

    directory: Path
    kit: RecoverySettings
    catalogue: Catalogue
    given: Collection[str]
    report: Report
    timeline: int | None = None
    cluster: str = ""
    cutoff: datetime | None = None
    with_sessions: bool = False

    @cached_property
    def restorable_catalogue(self) -> Catalogue:
        """The part of the catalogue that belongs to the installation being rebuilt."""
        return EarlierCatalogue(self.catalogue.vault, cutoff=self.cutoff) if self.cutoff else self.catalogue

    def backups(self, store: StoreName, source: str = "main") -> StoreBackups:
        """Return the backups of one source."""
        backups = backups_of(self.restorable_catalogue, store, source, self.kit.scratch_dir)
        if store is StoreName.POSTGRESQL:
            return replace(backups, timeline=str(self.timeline or ""), cluster=self.cluster)
        return backups


def require_no_installation(directory: Path, external: Collection[str]) -> None:
    """Check that `tiering rebuild` would not overwrite an installation, and is not pointed at an external PostgreSQL.

    The `.env` of lost embedded servers is accepted, because it may supply the backups' location and key.

    Raises:
        AlreadyExists: The directory has data of embedded servers, or `.env` names a PostgreSQL that may still be in
            use.
        SettingsError: The environment names an external PostgreSQL.
    """
    hint = (
        "Run the rebuild in an empty directory. To restore stores of an existing installation, use `tiering "
        "recover --to TIME --into STORE=PLACE`."
    )
    if any(any((directory / name).glob("*")) for name in (*SERVICES, REGIONS)):
        raise errors.AlreadyExists(
            "rebuild in", str(directory), "the directory already contains the data of an installation", hint
        )
    if "postgres" in external:
        cause = "the environment points to an external PostgreSQL, but a rebuild restores only the embedded PostgreSQL"
        raise errors.SettingsError("rebuild", "PostgreSQL", cause, f"Unset TIERING_*_PG_URL. {_OWN_SERVERS}")
    variables = configuration.read_variables(ENV_FILE)
    is_lost = any(login.secret_name == "postgres" and is_port_free(login.port) for login in find_logins(variables))  # noqa: S105
    if variables.get("TIERING_HOT_PG_URL") and not is_lost:
        cause = "this file points to the PostgreSQL server of an installation that may still be in use"
        raise errors.AlreadyExists("rebuild with", str(ENV_FILE.absolute()), cause, hint)


def make_plan(machine: RebuildMachine, target: datetime | None) -> RebuildPlan:
    """Plan `tiering rebuild`: choose a time and a destination for each system. This installs PostgreSQL's programs.

    Raises:
        NotFound: there is no backup of PostgreSQL or no policy file, or the operator has to name the cluster.
        BadArgument: PostgreSQL or MongoDB cannot reach the target.
        Unsupported: the embedded servers cannot take the backups.
        HeldError: the old installation is still archiving, or an external server is not empty.
    """
    machine = _choose_postgres(machine, target)
    sources = {store: current_sources(_newest_ids(machine.restorable_catalogue, store)) for store in StoreName}
    require_no_archiver(machine.catalogue, machine.report)
    saved = configuration.read_saved_configuration(machine.restorable_catalogue, target, machine.cutoff)

    steps = []
    notes = []
    if machine.cutoff:
        notes.append(f"the backups after {format_point(machine.cutoff)} are not used: they belong to another cluster")
    store_sources = [(store, source) for store in StoreName for source in sources[store]]
    for store, source in store_sources:
        backups = machine.backups(store, source)
        try:
            window = backups.window()
        except errors.NotFound as exc:  # all its backups have failed verification
            if store is StoreName.POSTGRESQL:
                raise
            notes.append(f"{store} is not restored: {exc.cause}")
            continue

        if target is None and store is StoreName.MONGODB and (timelines := backups.timelines()).unconfirmed:
            timelines.choose(None)  # raises the error that lists them
        at = choose_point(window, target)
        if at is None and store in (StoreName.LAKE, StoreName.CONFIGURATION):
            at = window.begins  # a later inventory has the earlier objects too
        if at is None:
            notes.append(f"{store} is not restored: its oldest backup is later than the target")
        else:
            steps.append(
                RebuildStep(store, source, at, _choose_destination(machine, backups, sources[store], saved.variables))
            )

    expected = [StoreName.LAKE, *([StoreName.MONGODB] if _may_use_mongodb(saved) else [])]
    notes += [f"{store} has no backup" for store in expected if not sources[store]]
    if not find_logins(saved.variables):
        notes.append("the backups have no passwords, so applications need the new URLs from .env")

    recorded_buckets: Mapping[str, str] = {}
    if any(step.store is StoreName.LAKE for step in steps):
        recorded_buckets = cast(
            Mapping[str, str], machine.backups(StoreName.LAKE).newest_entry().backup.facts["buckets"]
        )
    names = _find_store_names(machine, saved, recorded_buckets)
    postgres = machine.backups(StoreName.POSTGRESQL)
    if postgres.is_logical:
        names |= dump.choose_names(dump.read_databases(postgres, target))
        notes.append(dump.NOTE)
    lost_roles = _lost_buckets(machine, names, steps)
    kept_buckets = [names[f"{role}_bucket"] for role in recorded_buckets if role not in lost_roles]
    notes += [f"the bucket {bucket} has survived, and is used as it is" for bucket in kept_buckets]
    return RebuildPlan(
        target,
        machine.timeline,
        sort_steps(steps),
        names,
        lost_roles,
        tuple(notes),
        machine.cluster,
        machine.cutoff,
        postgres.is_logical,
    )


def _may_use_mongodb(saved: configuration.SavedConfiguration) -> bool:
    with suppress(KeyError, UnicodeDecodeError, errors.PolicyError):
        return MONGODB in used_stores(saved.files[configuration.POLICIES].decode("utf-8-sig"), configuration.POLICIES)
    return True


def _newest_ids(catalogue: Catalogue, store: StoreName) -> dict[str, str]:
    # Backup ids sort by time, so the last id of each source wins.
    ids = sorted((listed.backup_id, listed.source) for listed in catalogue.list_backups(store) if listed.exists)
    return {source: backup_id for backup_id, source in ids if source != PLATFORM}


def _choose_postgres(machine: RebuildMachine, target: datetime | None) -> RebuildMachine:
    """Choose the cluster to restore, and check that the embedded server can run it."""
    sources = current_sources(_newest_ids(machine.catalogue, StoreName.POSTGRESQL))
    if not sources:
        hint = "Check TIERING_BACKUP_DIR, or TIERING_BACKUP_S3_URL and TIERING_BACKUP_BUCKET."
        raise errors.NotFound("rebuild", "PostgreSQL", "the backup location has no backup of PostgreSQL", hint)
    if sources != ["main"]:
        cause = "the backups are of two servers, but the embedded stack has only one PostgreSQL server"
        raise errors.Unsupported("rebuild", "PostgreSQL", cause, _OWN_SERVERS)
    if machine.backups(StoreName.POSTGRESQL).is_pgbackrest:
        cause = "the backups were taken with pgBackRest, which the embedded stack does not support"
        raise errors.Unsupported("rebuild", "PostgreSQL", cause, _OWN_SERVERS)

    state = StackState(machine.directory)  # the other programs are downloaded once it is known that they are needed
    program = choose_program(state, "postgres", machine.report, may_download=True, unused=OPTIONAL_SERVICES)
    backups = machine.backups(StoreName.POSTGRESQL)
    if backups.is_logical:
        dump.require_restorable(dump.read_databases(backups, target), program.version[0])
        return machine

    cluster = backups.choose_cluster(target)
    if clusters := backups.clusters():
        machine = replace(machine, cluster=cluster, cutoff=find_cutoff(clusters, cluster))
    facts = machine.backups(StoreName.POSTGRESQL).newest_entry().backup.facts
    major = int(str(facts["server_version"])) // 10_000
    if (facts["superuser"], major) != (USER, program.version[0]):
        cause = (
            f"the backup is of PostgreSQL {major} with the superuser {facts['superuser']}, "
            f"but the embedded server is {program} with the superuser {USER}"
        )
        raise errors.Unsupported("rebuild", "PostgreSQL", cause, _OWN_SERVERS)
    return machine


def require_no_archiver(catalogue: Catalogue, report: Report) -> None:
    """Raise HeldError if a server is still archiving WAL to the backup location.

    Its history would compete with the history of the recovered server.
    """

    def archive_end() -> tuple[datetime, str] | None:
        ranges = catalogue.logs(StoreName.POSTGRESQL, "main")
        return max(((span.stored_at, span.ends) for span in ranges), default=None)

    before = archive_end()
    if before is None or (age := datetime.now(UTC) - before[0]) >= RECENT:
        return
    due_seconds = max(0.0, IDLE_UPLOAD_SECONDS_MAX - max(0.0, age.total_seconds()))
    report("backups", f"watching for {due_seconds + WATCH_SECONDS:.0f} s that no server still archives here")
    deadline = time.monotonic() + due_seconds + WATCH_SECONDS
    while time.monotonic() < deadline:
        time.sleep(WATCH_SECONDS)
        if archive_end() != before:
            hint = (
                "Stop the installation of that server first. To rehearse a recovery, run `tiering drill`, or use a "
                "copy of the backups."
            )
            raise errors.HeldError(
                "recover from",
                "the backup location",
                "a server is still archiving its WAL to this location, so the original installation seems to "
                "be running",
                hint,
            )


def _choose_destination(
    machine: RebuildMachine, backups: StoreBackups, sources: list[str], old_env: Mapping[str, str]
) -> str:
    match backups.store:
        case StoreName.CONFIGURATION:
            return str(Path.cwd())
        case StoreName.APPLICATION_DATA:
            return str(_app_data_dir(backups, old_env))
        case StoreName.LAKE if "s3" in machine.given:
            return machine.kit.lake or machine.kit.s3_url
        case StoreName.REDIS if "redis" in machine.given:
            return _require_empty_server(backups, load_url("TIERING_REDIS_URL"))
        case StoreName.MONGODB if "mongo" in machine.given or sources != ["main"]:
            urls = [inherited_environment().get(f"TIERING_{tier}_MONGO_URL") for tier in ("HOT", "WARM")]
            hot, warm = (SecretStr(url) if url else None for url in urls)
            if sorted(servers := servers_of(hot, warm, url_addresses)) != sources:
                cause = (
                    f"the backups are of {'one server' if sources == ['main'] else 'two servers'}, but a different "
                    "number of servers is configured"
                )
                hint = (
                    "Point TIERING_HOT_MONGO_URL and TIERING_WARM_MONGO_URL at empty servers. Use one server for "
                    "both only if the lost installation did so."
                )
                raise errors.SettingsError("rebuild", "MongoDB", cause, hint)
            return _require_empty_server(backups, servers[backups.source])
    return EMBEDDED


def _require_empty_server(backups: StoreBackups, url: SecretStr) -> str:
    address = backups.redact(url.get_secret_value())
    if contents := backups.describe_contents(url.get_secret_value()):
        hint = "Specify an empty server. To use an embedded server instead, unset the variable that contains this URL."
        raise errors.HeldError("rebuild", address, f"the destination server already has {contents}", hint)
    return address


def _app_data_dir(backups: StoreBackups, old_env: Mapping[str, str]) -> Path:
    """Choose the directory into which the application's data files are restored.

    A directory that is set in the environment is used first. Otherwise the old installation's directory is used if it
    is empty, and otherwise the default directory. Raises HeldError if the chosen directory is not empty.
    """
    if directory := inherited_environment().get(configuration.APP_DATA):
        if contents := backups.describe_contents(directory):
            raise errors.HeldError(
                "rebuild",
                directory,
                f"the destination is {contents}",
                f"Set {configuration.APP_DATA} to an empty directory.",
            )
        return Path(directory).absolute()
    for path in (Path(old_env.get(configuration.APP_DATA) or DEFAULT_APP_DATA).absolute(), DEFAULT_APP_DATA.absolute()):
        if configuration.can_create_directory(path) and not backups.describe_contents(str(path)):
            return path
    hint = f"Set {configuration.APP_DATA} to an empty directory."
    raise errors.HeldError(
        "rebuild", str(DEFAULT_APP_DATA), "the destination is not an empty, writable directory", hint
    )


def _find_store_names(
    machine: RebuildMachine, saved: configuration.SavedConfiguration, recorded_buckets: Mapping[str, str]
) -> dict[str, str]:
    """Find the original names of the databases and buckets in the backups, for `tiering rebuild`.

    The buckets must keep their names, because Tiering's metadata refers to files by bucket name.
    """
    names = {"lake_bucket": "tiering-lake", "files_bucket": "tiering-files"}
    for key in ("hot_pg", "warm_pg", "hot_mongo", "warm_mongo"):
        url = saved.variables.get(f"TIERING_{key.upper()}_URL", "")
        if name := saved.site.get(key) or database_of(SecretStr(url)):
            names[key] = name
    names |= {key: saved.site[key] for key in ("lake_bucket", "files_bucket") if saved.site.get(key)}
    names |= {f"{role}_bucket": name for role, name in recorded_buckets.items()}
    if machine.kit.lake:
        # The reconciliation follows a lake to another location.
        names["lake_bucket"] = parse_lake(machine.kit.lake)
        if is_directory(names["lake_bucket"]):
            open_bucket(machine.kit, names["lake_bucket"]).require_bucket()
        # Without a server of its own, the default name would lead to a stranger's bucket on AWS.
        if "files" not in recorded_buckets and not (saved.site.get("files_bucket") and machine.kit.s3_url):
            del names["files_bucket"]
    elif not is_s3(names["lake_bucket"]):
        cause = f"the lake was the {describe_location(names['lake_bucket'])}, and this variable is not set"
        hint = "Set it to that location or, if the lake is lost, to a new one."
        raise errors.SettingsError("rebuild with", "TIERING_LAKE", cause, hint)
    for key in names.keys() & ("lake_bucket", "files_bucket"):
        if inherited_environment().get(variable := f"TIERING_{key.upper()}", names[key]) != names[key]:
            cause = (
                f"Tiering's records in the backup refer to the bucket {names[key]}, but this variable specifies "
                "another bucket"
            )
            raise errors.SettingsError("rebuild with", variable, cause, "Unset the variable.")
    return names


def _lost_buckets(machine: RebuildMachine, names: Mapping[str, str], steps: list[RebuildStep]) -> tuple[str, ...]:
    roles = tuple(role for role in ("lake", "files") if f"{role}_bucket" in names)
    if "s3" not in machine.given or all(step.store is not StoreName.LAKE for step in steps):
        return roles
    _, versions = read_inventory(machine.catalogue.vault, machine.backups(StoreName.LAKE).newest_entry().backup)
    return tuple(
        find_lost_buckets(versions, {role: open_bucket(machine.kit, names[f"{role}_bucket"]) for role in roles})
    )
