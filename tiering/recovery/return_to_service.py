"""The steps that put restored databases back into service.

These steps pause Tiering's cleanup, start PostgreSQL, correct Tiering's metadata, and restart the heartbeat records.
They only apply if a restore's destination is one of the configured servers or buckets, which this module calls "live".
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from urllib.parse import urlsplit

from pydantic import SecretStr

from tiering import errors
from tiering.backup import IN_PLACE, POSTGRES_SCHEMES, StoreBackups, open_bucket, sources_of
from tiering.context import load_policies
from tiering.embedded import REGIONS, Stack, StackState, adopt_postgres
from tiering.lifecycle.integrity import declare_divergence, declare_in_bucket
from tiering.model.backup import StoreName
from tiering.model.reconcile import Reconciled
from tiering.recovery.heartbeat import HeartbeatLock, HeartbeatWriter, open_beat_ledgers
from tiering.recovery.stores.postgres import absent_standbys, is_unavailable
from tiering.settings import Settings, load_settings
from tiering.stores.ledger.columns import known_columns
from tiering.stores.mongo.server.connection import url_addresses
from tiering.stores.opening import Stores, open_stores
from tiering.stores.owner.plan import LAKE
from tiering.stores.owner.take_over import is_owner_gone, take_over
from tiering.stores.redis.urls import parse_redis_url

log = logging.getLogger(__name__)

EraseAgain = Callable[..., list[str]]
"""The type of a function that erases personal data again after a restore has brought it back.

The caller passes `erasure.api.reapply_erasures`, which this package may not import.
"""

RECONCILED_STORES = (StoreName.POSTGRESQL, StoreName.MONGODB, StoreName.LAKE)


@dataclass(frozen=True)
class LiveDestinations:
    """Describes which of a recovery's destinations are the servers and buckets that this installation uses.

    Attributes:
        stack: The data directory of the embedded servers, if the recovery itself can start the restored PostgreSQL.
        is_waiting: Whether the operator still has to start PostgreSQL on the restored directory.
        has_dump: Whether a pg_dump backup is being restored into a configured database, which is empty until then.
        is_postgres_down: Whether the configured PostgreSQL is not answering, and will not be started by the recovery.
    """

    settings: Settings
    stores: frozenset[StoreName]
    stack: Path | None
    is_waiting: bool
    has_dump: bool = False
    is_postgres_down: bool = False

    @property
    def is_running(self) -> bool:
        """Whether PostgreSQL will run right after the restore, so that Tiering's metadata can be corrected."""
        return not self.is_waiting and not self.is_postgres_down

    def pause_lifecycle(self, reason: str) -> None:
        """Pause Tiering's cleanup job and the expiry of rows, before a configured database or bucket is overwritten.

        The pause is recorded in the S3 bucket. If that bucket is unreachable, Tiering still detects the restore later.
        """
        if self.stores & set(RECONCILED_STORES):
            try:
                declare_in_bucket(open_bucket(self.settings, self.settings.lake_bucket), reason)
            except errors.NotOwner as exc:
                # A copy of the database must not overwrite the stores that it shares with their owner. The empty
                # database that is about to receive a dump is not the owner either, but may be recovered alone.
                if not self.has_dump:
                    raise
                if self.stores != {StoreName.POSTGRESQL}:
                    cause = (
                        "the configured database is empty, so Tiering cannot confirm that the other stores belong to "
                        "it (the other stores are MongoDB and the S3 buckets)"
                    )
                    hint = "Recover postgresql alone first, and then the other stores."
                    raise errors.NotOwner("recover", "refused", cause, hint) from exc
            except errors.NotFound:
                log.info("the recovery is not recorded in the lake bucket, because that is lost")
            except errors.TieringError as exc:
                log.warning("the recovery could not be recorded in the lake bucket: %s", exc)


def start_postgres(directory: Path) -> None:
    """Start the embedded PostgreSQL on its restored data directory, and recreate its replicas from it."""
    stack = Stack(directory, {"postgres"})
    adopt_postgres(stack, directory / "postgres")
    stack.restart("postgres")


def find_live_destinations(pairs: Sequence[tuple[StoreBackups, str]]) -> LiveDestinations | None:
    """Find which destinations are the configured stores; return None if the full settings are unavailable."""
    try:
        settings = load_settings()
    except errors.SettingsError:
        return None
    stores = frozenset(
        backups.store for backups, place in pairs if _is_configured_store(settings, backups.store, place)
    )
    places = [place for backups, place in pairs if backups.store is StoreName.POSTGRESQL]
    dumps = [place for place in places if _is_configured_database(settings, place)]
    directories = [Path(place).resolve() for place in places if place not in dumps]
    is_embedded = StoreName.POSTGRESQL in stores and len(places) == len(directories) == 1
    stack = directories[0].parent if is_embedded else None
    if stack and (stack.parent.name == REGIONS or (stack / REGIONS).exists()):
        stack = None  # only the lease says whether this region may start as the primary
    return LiveDestinations(
        settings,
        stores,
        stack,
        is_waiting=bool(directories) and stack is None,
        has_dump=bool(dumps),
        is_postgres_down=bool(stores) and stack is None and is_unavailable(settings.warm_pg_url),
    )


def _is_configured_database(settings: Settings, place: str) -> bool:
    return SecretStr(place) in sources_of(settings, StoreName.POSTGRESQL).values()


def _is_configured_store(settings: Settings, store: StoreName, place: str) -> bool:
    urls = sources_of(settings, store).values()
    match store:
        case StoreName.POSTGRESQL if place.startswith(POSTGRES_SCHEMES):
            return _is_configured_database(settings, place)
        case StoreName.POSTGRESQL:
            data = Path(place).resolve()
            port = StackState(data.parent).known_port("postgres") if data.name == "postgres" else None
            return any(_address(url.get_secret_value()) == f"127.0.0.1:{port}" for url in urls)
        case StoreName.MONGODB:
            return any(url_addresses(url) & url_addresses(SecretStr(place)) for url in urls)
        case StoreName.REDIS:
            nodes = set(parse_redis_url(SecretStr(place)).seeds)
            return any(nodes.intersection(parse_redis_url(url).seeds) for url in urls)
        case StoreName.LAKE:
            return place == IN_PLACE or _address(place) == _address(settings.s3_url)
    return False


def _address(url: str) -> str:
    return urlsplit(url).netloc.rpartition("@")[2].lower()


@contextmanager
def open_configured_stores(settings: Settings) -> Iterator[Stores]:
    """Open the configured stores with their policy file."""
    with open_stores(settings, load_policies(settings.policies)) as stores:
        yield stores


def take_over_for_dump(stores: Stores, actor: str) -> None:
    """Register a database that was restored from pg_dump as the owner of the S3 buckets and the MongoDB data.

    Moves stay paused until `tiering reconcile` has run.

    Raises:
        NotOwner: The previous owner may still be in use, so a person must decide.
    """
    survey = stores.ownership.survey(stores.ownership.holders, [LAKE])
    if survey.refusal:
        if not is_owner_gone(stores.ownership, survey):
            raise survey.refusal.error("recover")
        take_over(stores.ownership, actor, needs_every_store=False)
    declare_divergence(stores, "postgresql restored from a logical backup")


def reinstall_tables(stores: Stores) -> Iterator[str]:
    """Run `tiering install` again for each managed table after a pg_dump restore; yield a note for each failure.

    This updates Tiering's metadata and views with the tables' new OIDs and attribute numbers.
    """
    from tiering.lifecycle import install_dataset  # deferred, as the reconcile is

    for dataset in stores.policies.datasets:
        with stores.warm.transaction("read columns of", dataset.name, read_only=True) as connection:
            recorded_table, _ = known_columns(connection, dataset.name)
        try:
            if recorded_table and dataset.is_tiered:
                install_dataset(stores, dataset)
        except errors.TieringError as exc:
            yield f"{dataset.name} still needs `tiering install`: {exc}"


def reconcile_restored(stores: Stores, now: datetime, actor: str, erase_again: EraseAgain) -> Reconciled:
    """Correct Tiering's records to match the restored stores, after checking that PostgreSQL can commit.

    Raises:
        PermanentError: PostgreSQL's commits would wait for a synchronous standby that is not connected.
    """
    from tiering.recovery.reconcile import (
        run_reconciliation,  # deferred: drills import this module, and need no Parquet
    )

    with stores.warm.transaction("reconcile", "the stores", read_only=True) as connection:
        if names := absent_standbys(connection):
            cause = f"synchronous_standby_names is {names!r}, and no such standby is connected, so commits would hang"
            hint = (
                "Start that standby. If the standby is Tiering's WAL archiver, run `tiering stream postgresql`. Then "
                "run `tiering recover --finish`."
            )
            raise errors.PermanentError("reconcile", "the stores", cause, hint)
    return run_reconciliation(stores, now, actor, erase_again, relocates=True)


def start_new_chain(stores: Stores) -> None:
    """Start a new hash chain of heartbeat records after a restore.

    A restored database lacks the end of the old chain, which would make later recovery tests fail.

    Raises:
        LeaseHeld: The heartbeat service is running.
    """
    ledgers = open_beat_ledgers(stores)

    # An installation that has no heartbeats needs no chain.
    if ledgers[0].read(1):
        # Entering the writer queues the first heartbeat, and leaving it flushes the queues.
        with suppress(errors.LeaseHeld), HeartbeatLock(stores.hot), HeartbeatWriter(ledgers, new_chain=True):
            return
        raise errors.LeaseHeld(
            "start",
            "a new heartbeat chain",
            "the heartbeat service is running",
            "Stop the process that runs `tiering heartbeat`, and try again.",
        )
