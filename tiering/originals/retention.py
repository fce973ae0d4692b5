"""Delete the vault's objects of confidential documents that were changed, deleted or erased."""

from __future__ import annotations

from datetime import datetime, timedelta

from tiering.lifecycle.integrity import marks
from tiering.originals import table
from tiering.originals.confidential import PREFIX
from tiering.originals.store import Originals
from tiering.originals.stores import ledger
from tiering.query.engine import BoundFilter


def discard_unused(store: Originals, kept_for: timedelta, now: datetime) -> int:
    """Delete the objects that no row has named for some time, and count them. The caller holds the lock `writing`.

    `kept_for` is the retention of backups, because a restored database names the objects of its time.
    """
    stores, vault = store.stores, store.confidential.vault
    if vault is None or marks.find_divergences(stores):
        return 0
    used_keys = {
        ref.vault for _, ref, _ in table.read_refs(stores, store.dataset, [BoundFilter("vault", ">", ("",))], now)
    }
    previous = ledger.read_value(stores, ledger.ALL, "unused") or {}
    unused_at = {
        stat.key: previous.get(stat.key, now.timestamp())
        for stat in vault.list_objects(PREFIX)
        if stat.key not in used_keys
    }
    ledger.put_value(stores, ledger.ALL, "unused", unused_at)
    expired_keys = [name for name, at in unused_at.items() if at <= (now - kept_for).timestamp()]
    vault.discard(expired_keys)
    return len(expired_keys)
