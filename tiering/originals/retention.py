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
    if vault is None or marks.divergences(stores):
        return 0
    used = {ref.vault for _, ref, _ in table.read_refs(stores, store.dataset, [BoundFilter("vault", ">", ("",))], now)}
    before = ledger.read_value(stores, ledger.ALL, "unused") or {}
    since = {one.key: before.get(one.key, now.timestamp()) for one in vault.names(PREFIX) if one.key not in used}
    ledger.put_value(stores, ledger.ALL, "unused", since)
    due = [name for name, at in since.items() if at <= (now - kept_for).timestamp()]
    vault.discard(due)
    return len(due)
