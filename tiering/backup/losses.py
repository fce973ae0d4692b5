"""Track sudden data loss between backups, and whether an operator has accepted the loss.

`plan/losses.py` detects that a server or directory has lost most of its content. The details are encoded in object
names, so the monitor needs only one listing, and a lost encryption key cannot hide a loss.

    loss/<store>/<source>/found-<time>-<amount before>-<amount after>-<ID of the last good backup>
    loss/<store>/<source>/accepted-<the same>
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from functools import cache, partial

from tiering.backup.plan.losses import UNITS, ContentLoss, find_losses
from tiering.backup.plan.timelines import EARLIEST
from tiering.backup.sources import database_of
from tiering.backup.vault.encrypted import Vault
from tiering.context import load_policies
from tiering.errors import AlreadyExists, NotFound, PolicyError
from tiering.model.backup import CatalogueEntry, StoreName
from tiering.settings import Settings
from tiering.stores.ledger.statistics import sum_moved_rows, sum_removed_object_bytes
from tiering.stores.postgres.connection import Postgres

_FOUND = "found"
_ACCEPTED = "accepted"
_NAME_TIME = "%Y%m%dT%H%M%S.%fZ"
_STATISTICS_LAG = timedelta(hours=1)
"""How long PostgreSQL's row estimates may lag behind a move, because they wait for autovacuum.

The counts of the other stores do not lag.
"""


def record_losses(settings: Settings, vault: Vault, entries: Sequence[CatalogueEntry], now: datetime) -> None:
    """Compare consecutive backups of one source, and record each case in which most of the data disappeared.

    `entries` must be ordered oldest first. A loss that is already recorded is not recorded again.

    Raises:
        StoreUnavailable: The data has shrunk, and Tiering's metadata tables cannot be reached to see whether Tiering
            itself moved the data.
    """
    if not entries or entries[0].backup.store not in UNITS:
        return
    store = entries[0].backup.store
    records = _list_records(vault, f"loss/{store}/{entries[0].backup.source}/")
    # An accepted size is the new baseline. Otherwise an older backup would take the good one's place when that expires.
    accepted_at = max((loss.noticed_at for loss in records[_ACCEPTED]), default=EARLIEST)
    entries = [entry for entry in entries if entry.backup.began_at >= accepted_at]
    entries = [entry for entry in entries if not entry.backup.is_dated_after(now)]
    known_ids = {loss.good_backup_id for loss in records[_FOUND]}
    for loss in find_losses(entries, _main_parts(settings, store), cache(partial(_sum_moved, settings, store))):
        if loss.good_backup_id not in known_ids:
            with suppress(AlreadyExists):
                vault.put(_record_name(_FOUND, loss), b"")


def list_open_losses(vault: Vault, store: StoreName | None = None, source: str | None = None) -> list[ContentLoss]:
    """List the large data losses that were detected between backups and that no operator has acknowledged yet."""
    records = _list_records(vault, f"loss/{store}/" if store else "loss/")
    return [loss for loss in records[_FOUND] if loss not in records[_ACCEPTED] and source in (None, loss.source)]


def accept_losses(vault: Vault, store: StoreName, source: str | None, actor: str, now: datetime) -> list[ContentLoss]:
    """Accept a store's data losses, so that the backups from before them can expire as usual.

    Raise NotFound if there is no loss to accept.
    """
    losses = list_open_losses(vault, store, source)
    if not losses:
        subject = f"{store}/{source}" if source else str(store)
        raise NotFound(
            "accept the loss of",
            subject,
            "Tiering has no unresolved report of data loss for this store",
            "To list the data losses that were detected between backups, run `tiering backups`.",
        )
    for loss in losses:
        with suppress(AlreadyExists):
            vault.put(_record_name(_ACCEPTED, loss), json.dumps({"actor": actor, "at": now.isoformat()}).encode())
    return losses


def _main_parts(settings: Settings, store: StoreName) -> set[str]:
    match store:
        case StoreName.POSTGRESQL:
            return {database_of(settings.hot_pg_url), database_of(settings.warm_pg_url)}
        case StoreName.MONGODB:
            return {database_of(url) for url in (settings.hot_mongo_url, settings.warm_mongo_url) if url}
        case StoreName.LAKE:
            return {"lake"}
        case _:
            return set()


def _sum_moved(settings: Settings, store: StoreName, since: datetime) -> int:
    """Return how many rows (for S3, bytes) Tiering's own moves may have removed from a store since `since`."""
    if store in (StoreName.APPLICATION_DATA, StoreName.CONFIGURATION):
        return 0
    if store is StoreName.POSTGRESQL:
        since -= _STATISTICS_LAG
    other_datasets = []
    with suppress(PolicyError):
        other_datasets = [dataset.name for dataset in load_policies(settings.policies).datasets if dataset.hot != store]
    with (
        suppress(NotFound),  # the ledger may be among what was lost
        closing(Postgres(settings.warm_pg_url, "warm PostgreSQL")) as ledger,
        ledger.transaction("read", "the recent moves", read_only=True) as connection,
    ):
        if store is StoreName.LAKE:
            return sum_removed_object_bytes(connection, since)
        return sum_moved_rows(connection, since, other_datasets)
    return 0


def _record_name(kind: str, loss: ContentLoss) -> str:
    noticed_at = f"{loss.noticed_at.astimezone(UTC):{_NAME_TIME}}"
    amounts = f"{loss.amount_before}-{loss.amount_after}"
    return f"loss/{loss.store}/{loss.source}/{kind}-{noticed_at}-{amounts}-{loss.good_backup_id}"


def _list_records(vault: Vault, prefix: str) -> dict[str, list[ContentLoss]]:
    records: dict[str, list[ContentLoss]] = {_FOUND: [], _ACCEPTED: []}
    for stat in vault.list_objects(prefix):
        _, store, source, name = stat.key.split("/")
        kind, time_text, before, after, backup_id = name.split("-", 4)
        noticed_at = datetime.fromisoformat(time_text)
        records[kind].append(ContentLoss(StoreName(store), source, backup_id, noticed_at, int(before), int(after)))
    return records
