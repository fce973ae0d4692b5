"""Take the steps on the way to production: draft the backups, list the grants, and set up the backups."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from pydantic import SecretStr

from tiering import errors
from tiering.backup import api, find_missing_extensions, postgres_facts, sources_to_back_up
from tiering.backup.plan import takes_logical_backups
from tiering.context import load_policies
from tiering.embedded import NOTICE, StackError, find_mongod, find_postgres_bin, find_redis_server, install_servers
from tiering.model.backup import StoreName
from tiering.onboarding.backup_key import NEW_KEY_NOTE, create_missing_backup_key
from tiering.onboarding.buckets import prepare_backup_location
from tiering.onboarding.plan.draft import NO_BACKUPS_LINE
from tiering.onboarding.plan.production import draft_backups, write_grants
from tiering.policy.backups import parse_strategy
from tiering.policy.parser import parse_policies
from tiering.policy.reader import PolicyKey, read_sections
from tiering.process.files import replace_file
from tiering.settings import Settings, read_policies
from tiering.stores.ledger.catalogue import newest_backup_times
from tiering.stores.ledger.installation import is_ledger_installed
from tiering.stores.postgres.connection import Postgres, fetch_value

_PROGRAMS = {
    StoreName.POSTGRESQL: ("postgres", find_postgres_bin),
    StoreName.MONGODB: ("mongod", find_mongod),
    StoreName.REDIS: ("redis-server", find_redis_server),
}


def add_backups(file: Path, url: SecretStr) -> list[str]:
    """Append the sections for backups and a drill to a policy file, and return their names.

    A file that has backups already is not changed, because the drill might not suit them.
    """
    text = read_policies(file)
    present = read_sections(text, PolicyKey(str(file)))
    if "backup_strategy" in present:
        return []
    has_mongo = any(dataset.hot == StoreName.MONGODB for dataset in load_policies(file).datasets)
    drafts = draft_backups(postgres_facts(url, "your database"), has_mongo=has_mongo)
    names = [name for name in drafts if name not in present]
    text = "\n\n".join([text.replace(f"{NO_BACKUPS_LINE}\n", "").rstrip(), *(drafts[name] for name in names)]) + "\n"
    parse_policies(text, str(file))
    mode = file.stat().st_mode
    with replace_file(file.resolve()) as handle:
        handle.write(text.encode())
    file.chmod(mode)
    return names


def list_grants(url: SecretStr, file: Path) -> list[str]:
    """Return the lines of the script that gives the role in `url` what the policy in `file` needs."""
    with closing(Postgres(url, "your database")) as server, server.transaction("inspect", "the role") as connection:
        database = fetch_value(connection, "SELECT quote_ident(current_database())")
    backups = parse_strategy(read_policies(file), str(file)).of(StoreName.POSTGRESQL)
    return write_grants(postgres_facts(url, "your database"), database, load_policies(file), backups)


def set_up_backups(settings: Settings, note: Callable[[str], None]) -> None:
    """If the policy has backups, prepare their key, location and server programs."""
    load_policies(settings.policies)  # a missing or invalid policy is refused before anything is created
    stores = api.backed_up_stores(settings)
    if not stores:
        return
    # Later on, an empty directory is more likely the mount point of a disk that is missing.
    if not _has_backups(settings):
        if create_missing_backup_key():
            note(NEW_KEY_NOTE)
        elif not settings.backup_key:
            return  # without a `.env`; see `warn_of_missing_key`
        prepare_backup_location()
    programs = dict(_PROGRAMS[store] for store in stores if store in _PROGRAMS)
    try:
        if not all(map(_is_found, programs.values())):
            unneeded = {"mongod", "redis-server"} - programs.keys()
            install_servers(lambda kind, text: note(text) if kind == NOTICE else None, unneeded)
        _warn_of_missing_extensions(settings, note)
    except errors.TieringError as exc:
        note(f"WARNING: Backups cannot be tested yet. {exc}")


def warn_of_missing_key(settings: Settings, note: Callable[[str], None]) -> None:
    """Warn if the policy has backups, but there is no key for them."""
    if api.backed_up_stores(settings) and not settings.backup_key:
        note("WARNING: Backups cannot run yet, because TIERING_BACKUP_KEY is not set. Run `tiering backups init`.")


def _warn_of_missing_extensions(settings: Settings, note: Callable[[str], None]) -> None:
    rules = api.read_strategy(settings).of(StoreName.POSTGRESQL)
    if rules is None:
        return
    for source, url in sources_to_back_up(settings, StoreName.POSTGRESQL).items():
        facts = postgres_facts(url, "your database")
        is_logical = takes_logical_backups(facts, rules)
        for missing in find_missing_extensions(settings, source, url, facts.version // 10_000, is_logical=is_logical):
            if missing.is_used:
                note(f"WARNING: {missing.text[0].upper()}{missing.text[1:]}. {missing.remedy}")


def _has_backups(settings: Settings) -> bool:
    with (
        closing(Postgres(settings.warm_pg_url, "the ledger")) as database,
        database.transaction("inspect", "the ledger", read_only=True) as connection,
    ):
        return is_ledger_installed(connection) and bool(newest_backup_times(connection))


def _is_found(find: Callable[[], Path]) -> bool:
    try:
        find()
    except StackError:
        return False
    return True
