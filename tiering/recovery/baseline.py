"""Save and read the baseline: a description of production that recovery tests compare restored servers with.

A baseline contains the database names, the schemas, the policy file and the row counts of the test queries, but no
secrets. The heartbeat service saves it in the backup repository.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime

from pydantic import SecretStr

from tiering import errors
from tiering.backup import Catalogue, Vault, database_of, find_empty_mongo_sources, open_vault, sources_to_back_up
from tiering.model.backup import PLATFORM, StoreName
from tiering.policy.parser import parse_policies
from tiering.policy.recovery import find_objectives
from tiering.policy.usage import referenced_files
from tiering.settings import Settings, load_recovery_settings, load_settings, read_policies, read_text
from tiering.stores.limits import parse_json
from tiering.stores.opening import Stores, open_stores
from tiering.stores.servers.schema_shapes import mongo_shape, postgres_shape

PREFIX = "expected/"
NAME_FORMAT = "%Y%m%dT%H%M%S%fZ"
ABSENT_STORES_KEY = "without"
"""The key in `PrimaryBaseline.site` that lists the systems, such as Redis, that this installation does not use.

The names are separated by spaces.
"""
FILE_KEY_PREFIX = "file:"
"""The prefix of the keys in `PrimaryBaseline.site` that hold the text of a file that the policy refers to.

Such a file is a set of data quality rules or an SQL file. The rest of the key is its path, as written in the policy
file.
"""


@dataclass(frozen=True, slots=True)
class PrimaryBaseline:
    """A description of production's configuration, schemas and test query results at one time.

    Attributes:
        site: The database names (`hot_pg`, `warm_pg`, `hot_mongo`, `warm_mongo`), the bucket names (`lake_bucket`,
            `files_bucket`), and the text of the policy file (`policies`) and of the files that it refers to.
        shapes: The tables, indexes and other schema objects of each database, keyed by `<store>/<database>`.
        probe_rows: How many rows each of the recovery test's queries returned on production.
    """

    taken_at: datetime
    site: Mapping[str, str]
    shapes: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    probe_rows: Mapping[str, int] = field(default_factory=dict)


def take_baseline(
    stores: Stores, site: Mapping[str, str], now: datetime, known_rows: Mapping[str, int] | None = None
) -> PrimaryBaseline:
    """Describe production for later recovery tests: read its schemas, and count the rows of the test queries.

    `site` names the databases. `known_rows` has earlier counts, which spare production from running every query again.
    """
    from tiering.recovery.probes import count_rows  # deferred: it imports the query engine

    shapes: dict[str, Mapping[str, str]] = {}
    for key, database in (("hot_pg", stores.hot), ("warm_pg", stores.warm)):
        if site.get(key):
            shapes[f"postgresql/{site[key]}"] = postgres_shape(database)
    for key, documents in (("hot_mongo", stores.hot_documents), ("warm_mongo", stores.warm_documents)):
        if site.get(key):
            shapes[f"mongodb/{site[key]}"] = mongo_shape(documents)
    probe_rows: dict[str, int] = {}
    with suppress(errors.PolicyError):  # lint and the drill report it
        if objectives := find_objectives(site["policies"], "the policy file"):
            probe_rows = count_rows(stores, objectives, known_rows)
    return PrimaryBaseline(now, dict(site), shapes, probe_rows)


def store_if_changed(vault: Vault, baseline: PrimaryBaseline) -> bool:
    """Save a description of production with the backups unless it is unchanged; return whether it was saved."""
    last = _first_readable(vault, _list_baselines(vault)[-1:])
    if _is_same(baseline, last):
        return False
    body: dict[str, object] = {
        "site": baseline.site,
        "shapes": baseline.shapes,
        "taken_at": baseline.taken_at.isoformat(),
    }
    body["probe_rows"] = baseline.probe_rows
    vault.put(f"{PREFIX}{baseline.taken_at.astimezone(UTC):{NAME_FORMAT}}.json", json.dumps(body).encode())
    return True


def _is_same(baseline: PrimaryBaseline, last: PrimaryBaseline | None) -> bool:
    return last is not None and replace(last, taken_at=baseline.taken_at) == baseline


def read_around(vault: Vault, at: datetime) -> tuple[PrimaryBaseline | None, PrimaryBaseline | None]:
    """Return the saved descriptions of production (baselines) from just before and just after the time `at`.

    Either one is None if it does not exist.

    Raises:
        NotFound: The backup repository has no baseline at all.
        KeyMissing: No baseline can be decrypted.
    """
    names = _list_baselines(vault)
    if not names:
        hint = (
            "A baseline is a saved description of production's schemas. To save one, run `tiering heartbeat` on a "
            "machine that can reach the primary."
        )
        raise errors.NotFound(
            "read",
            "expectations",
            "the backup repository has no baseline of the primary to compare them with",
            hint,
        )
    index = bisect_right(names, at, key=_taken_at)
    before = _first_readable(vault, names[:index][-1:])
    after = _first_readable(vault, names[index:])
    if before is None and after is None:
        # Fall back to any baseline that can be decrypted. If there is none, the last read raises KeyMissing.
        before = _first_readable(vault, names[::-1]) or _read_baseline(vault, names[-1])
    return before, after


def read_newest(vault: Vault) -> PrimaryBaseline:
    """Return the newest saved description of production (the baseline); raise NotFound if there is none."""
    baseline = read_around(vault, datetime.max.replace(tzinfo=UTC))[0]
    assert baseline is not None
    return baseline


def update_baseline(*, recount: bool = False) -> bool:
    """Describe production, and save the description with the backups if it has changed; return whether it was saved.

    With `recount`, every test query is run again, even if it returned enough rows last time.

    Raises:
        SettingsError: No backup encryption key is configured.
    """
    settings = load_settings()
    if settings.backup_key is None:
        raise errors.SettingsError(
            "describe",
            "the primary",
            "TIERING_BACKUP_KEY is not set",
            "Set TIERING_BACKUP_KEY, so that Tiering can store this description with the backups.",
        )
    text = read_policies(settings.policies)
    site = site_of(settings, text)
    vault = open_vault(load_recovery_settings())
    last = _first_readable(vault, _list_baselines(vault)[-1:])
    known_rows = last.probe_rows if last else {}
    with open_stores(settings, parse_policies(text, str(settings.policies))) as stores:
        baseline = take_baseline(stores, site, datetime.now(UTC), None if recount else known_rows)
    # Drills would expect nothing of a restore if they compared it with an empty server.
    if _is_same(baseline, last) or find_empty_mongo_sources(settings, Catalogue(vault)):
        return False
    return store_if_changed(vault, baseline)


def site_of(settings: Settings, policies: str) -> dict[str, str]:
    """Return the database and bucket names that are needed to query restored servers, and the policy's files."""
    site = {"lake_bucket": settings.lake_bucket, "files_bucket": settings.files_bucket, "policies": policies}
    optional_stores = {
        StoreName.APPLICATION_DATA: settings.app_data_dir,
        StoreName.MONGODB: settings.hot_mongo_url,
        StoreName.REDIS: settings.redis_url,
    }
    if absent_stores := [store for store, setting in optional_stores.items() if setting is None]:
        site[ABSENT_STORES_KEY] = " ".join(absent_stores)
    for name in referenced_files(policies, str(settings.policies)):
        with suppress(OSError, errors.SettingsError):  # lint reports an unreadable one
            site[FILE_KEY_PREFIX + name] = read_text(settings.policies.parent / name)
    for key in ("hot_pg", "warm_pg", "hot_mongo", "warm_mongo"):
        url: SecretStr | None = getattr(settings, f"{key}_url")
        if url is not None:
            site[key] = database_of(url)
    if PLATFORM in sources_to_back_up(settings, StoreName.MONGODB):
        site[PLATFORM] = "configured"
    site.setdefault("warm_mongo", site.get("hot_mongo", ""))
    return site


def _list_baselines(vault: Vault) -> list[str]:
    return sorted((stat.key for stat in vault.list_objects(PREFIX)), key=_taken_at)


def _taken_at(name: str) -> datetime:
    return datetime.strptime(name[len(PREFIX) :].removesuffix(".json"), NAME_FORMAT).replace(tzinfo=UTC)


def _first_readable(vault: Vault, names: list[str]) -> PrimaryBaseline | None:
    for name in names:
        with suppress(errors.KeyMissing):
            return _read_baseline(vault, name)
    return None


def _read_baseline(vault: Vault, name: str) -> PrimaryBaseline:
    body = parse_json(vault.read(name), "read", name)
    try:
        taken_at = datetime.fromisoformat(body["taken_at"])
        return PrimaryBaseline(taken_at, body["site"], body["shapes"], body.get("probe_rows", {}))
    except (ValueError, TypeError, KeyError) as exc:
        raise errors.CorruptCopy(
            "read",
            name,
            f"the object is not a valid baseline: {exc}",
            "A baseline is a saved description of production's schemas. To save a new one for later drills, "
            "run `tiering heartbeat`.",
        ) from exc
