"""Clean up the saved copies of MongoDB documents: delete outdated versions and unused encrypted files."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime, timedelta
from itertools import chain
from typing import NamedTuple

from tiering import errors
from tiering.backup import Catalogue, parse_start_time
from tiering.corrections import api as corrections
from tiering.corrections.plan import Span
from tiering.lifecycle.integrity import find_divergences
from tiering.model.backup import CLOCK_AHEAD_MAX, StoreName
from tiering.policy.spans import EPOCH
from tiering.query import BoundFilter
from tiering.stores.postgres.copy_text import encode_rows
from tiering.tradingagents.original_rows import VERSION, select_rows
from tiering.tradingagents.originals import table
from tiering.tradingagents.originals.confidential import PREFIX
from tiering.tradingagents.originals.store import Originals
from tiering.tradingagents.originals.stores import ledger
from tiering.tradingagents.originals.stores.server import SourceServer
from tiering.tradingagents.plan.originals import DELETED, WITHHELD
from tiering.tradingagents.stubs.plan.manifest import MICROSECOND, Manifest, mask_id
from tiering.tradingagents.stubs.resolve import StubResolver
from tiering.tradingagents.stubs.stores.record import StubRecord

SUPERSEDED_KEPT_FOR = timedelta(days=30)
VERSIONS_AT_ONCE = 200_000
_EXPIRED_UNTIL = "expired until"

# A deletion mark supersedes nothing. The newest come first, because those that stubs name stay for long.
_SUPERSEDED = f"""AND version <> '' AND {VERSION} NOT IN ('{DELETED}', '{WITHHELD}')
                  QUALIFY saved_at < max(saved_at) OVER (PARTITION BY namespace, id)
                  ORDER BY saved_at DESC LIMIT {VERSIONS_AT_ONCE}"""


class _SupersededRow(NamedTuple):
    """The key of an outdated row in `originals`, and the hash of its document."""

    ts: datetime
    namespace: str
    series: str
    id: str
    version: str
    digest: str


def expire_superseded(store: Originals, server: SourceServer, span: Span, now: datetime) -> int:
    """Delete the outdated versions of saved documents in one time range, and return how many were deleted.

    A version is deleted only if it was replaced before every backup, and no record of archived documents refers to it.
    The caller must hold `Lock.ADOPT`, so that no documents are archived meanwhile. The errors are the same as for
    `corrections.delete`.
    """
    stores = store.stores
    dataset = store.dataset
    horizon = _find_horizon(store, now)
    bounds = [BoundFilter("ts", ">=", span[:1]), BoundFilter("ts", "<=", (span[1] - MICROSECOND,))]
    select_list = f"epoch_us(ts), namespace, series, id, version, {VERSION}"
    clauses = f"AND saved_at < '{horizon.isoformat()}' {_SUPERSEDED}"
    by_namespace = defaultdict[str, list[_SupersededRow]](list)
    for at, namespace, *rest in select_rows(stores, dataset, select_list, bounds, now, clauses=clauses):
        by_namespace[namespace].append(_SupersededRow(EPOCH + at * MICROSECOND, namespace, *rest))

    keys = []
    for namespace, rows in by_namespace.items():
        for row in _without_named(store, server, namespace, rows, now):
            line = encode_rows([[str(getattr(row, name)) for name in dataset.key]], ["text"] * len(dataset.key))
            keys.append((line.removesuffix(b"\n"), row.ts))
    if not keys:
        return 0

    selection = corrections.select_rows(stores, dataset, lambda _: keys)
    corrections.require_unprotected(stores, selection, now)

    # Record the horizon before deleting. After a crash in between, a restore to an earlier time is refused instead of
    # silently lacking versions.
    ledger.put_value(stores, ledger.ALL, _EXPIRED_UNTIL, max(horizon, _expired_until(store) or horizon).isoformat())
    return corrections.delete(stores, selection, now, "adopt", "superseded versions").row_count


def require_unexpired(store: Originals, at: datetime) -> None:
    """Raise NotFound if the document versions that were current at the time `at` may already have been deleted."""
    if (until := _expired_until(store)) and at < until:
        hint = f"Nothing was changed. Choose {until.isoformat()} or a later time."
        raise errors.NotFound(
            "restore to", at.isoformat(), "the saved document versions from that time have expired", hint
        )


def _expired_until(store: Originals) -> datetime | None:
    text = ledger.read_value(store.stores, ledger.ALL, _EXPIRED_UNTIL)
    return datetime.fromisoformat(text) if text else None


def _find_horizon(store: Originals, now: datetime) -> datetime:
    """Return the time before which outdated versions of saved documents may be deleted.

    The time is at least `SUPERSEDED_KEPT_FOR` ago, and precedes every MongoDB backup. Backups of all MongoDB servers
    count, because any of these servers may be the application's.
    """
    vault = store.confidential.vault
    backups = Catalogue(vault).list_backups(StoreName.MONGODB) if vault else []
    starts = [parse_start_time(backup.backup_id) - CLOCK_AHEAD_MAX for backup in backups if backup.exists]
    return min([now - SUPERSEDED_KEPT_FOR, *starts])


def _without_named(
    store: Originals, server: SourceServer, namespace: str, rows: Sequence[_SupersededRow], now: datetime
) -> list[_SupersededRow]:
    """Return the saved document versions that no record of archived documents (a stub) refers to.

    This considers the stubs on the server, and the stubs that Tiering could rebuild for a restored dump.
    """
    record = StubRecord(store.stores.warm)
    manifests = chain(
        server.stubs.manifests(namespace) if server.has_stubs(namespace) else (),
        record.manifests(namespace, sorted(record.known_names(namespace))),
    )
    ids = {text for row in rows for text in (row.id, mask_id(row.id))}

    def names_any_row(manifest: Manifest) -> bool:
        return any(member.id in ids for member in manifest.members)

    related = filter(names_any_row, manifests)
    unnamed = {(row.id, row.digest) for row in rows}
    for resolved in StubResolver(store.stores, namespace, now).resolve(related):
        unnamed.difference_update((ref.id, ref.version) for ref in resolved.refs())
    return [row for row in rows if (row.id, row.digest) in unnamed]


def discard_unused(store: Originals, kept_for: timedelta, now: datetime) -> int:
    """Delete the files of encrypted documents that have been unused for `kept_for`, and return their number.

    The caller must hold `Lock.ADOPT`. `kept_for` is the retention period of backups, because a restored database refers
    to the files that existed when it was backed up.
    """
    stores = store.stores
    vault = store.confidential.vault

    # Until restored stores are reconciled, the rows that name an object may be missing.
    if vault is None or find_divergences(stores):
        return 0

    used_keys = {
        ref.vault for _, ref, _ in table.read_refs(stores, store.dataset, [BoundFilter("vault", ">", ("",))], now)
    }

    # The waiting period begins when an object is first seen unused, and is reset if a row names the object again.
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
