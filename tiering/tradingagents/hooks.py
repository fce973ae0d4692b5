"""The hooks through which Tiering's core calls the integration for the application TradingAgents-CN.

Any deletion or backup may import this module. To keep that import fast, the module reaches the subpackages only through
attributes that are imported on first use.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from datetime import datetime
from typing import TYPE_CHECKING, Any, override

from tiering.errors import CommitConflict
from tiering.hooks.interface import Platform
from tiering.policy.trading_names import ORIGINALS, is_originals
from tiering.tradingagents import adoption, gateway, originals, stubs

if TYPE_CHECKING:
    from pathlib import Path

    from pydantic import SecretStr

    from tiering.model import Dataset, Unit
    from tiering.model.reconcile import Loss
    from tiering.model.watched import Sample
    from tiering.settings import Settings
    from tiering.stores.mongo.server.connection import MongoServer
    from tiering.stores.opening import Stores


class TradingPlatform(Platform):
    """The implementation of the `Platform` hooks for TradingAgents-CN and its gateway."""

    @override
    def require_deletable_rows(
        self, stores: Stores, dataset: Dataset, keys: Mapping[Unit, set[bytes]], now: datetime
    ) -> None:
        if keys and is_originals(dataset.name, dataset.key):
            stubs.require_untrimmed(stores, dataset, keys, now)

    @override
    def wait_for_adoption(self, stores: Stores, wait_seconds: float) -> None:
        originals.wait_for_adoption(stores, wait_seconds)

    @override
    def erasure_limits(self, stores: Stores, names: Collection[str]) -> list[str]:
        if not stores.policies.dataset("user_configurations"):
            return []
        return adoption.list_erasure_limits(stores, names)

    @override
    def list_document_ids(self, stores: Stores, names: Collection[str]) -> dict[str, set[str]]:
        return adoption.list_document_ids(stores, names)

    @override
    def rewrite_encrypted(
        self, stores: Stores, names: Collection[str], find: Callable[[bytes], Collection[str]], wait_seconds: float
    ) -> None:
        adoption.rewrite_encrypted(stores, names, find, wait_seconds)
        adoption.forget_newest_ids(stores, names, wait_seconds)

    @override
    def search_documents(
        self, stores: Stores, names: Collection[str], find: Callable[[bytes], Collection[str]]
    ) -> tuple[Counter[tuple[str, str]], str]:
        return adoption.search_documents(stores, names, find)

    @override
    def list_erased_names(self, stores: Stores, is_erased: Callable[[str, datetime], bool]) -> tuple[set[str], str]:
        return adoption.list_erased_names(stores, is_erased)

    @override
    def name_collections(self, stores: Stores) -> dict[str, str]:
        return adoption.name_collections(stores)

    @override
    def read_collection(
        self,
        stores: Stores,
        namespace: str,
        is_wanted: Callable[[datetime], bool],
        warn: Callable[[str], None],
        *,
        has_documents: bool,
    ) -> Iterator[list[dict[str, Any]]]:
        return adoption.read_collection(stores, namespace, is_wanted, warn, has_documents=has_documents)

    @override
    @contextmanager
    def lock_out_trims(self, server: MongoServer, ledger_url: SecretStr) -> Iterator[None]:
        if stubs.STATE_DATABASE in server.databases():
            with originals.lock_for_backup(ledger_url, server.name):
                yield
            return
        yield
        # No lock was held, so a gateway that has appeared meanwhile may have trimmed documents.
        if stubs.STATE_DATABASE in server.databases():
            raise CommitConflict(
                "back up",
                server.name,
                "Tiering's MongoDB gateway was started during the backup, so the backup could miss documents that "
                "the gateway moves",
                "Run the backup again.",
            )

    @override
    def is_gateway_database(self, database: str) -> bool:
        return database == stubs.STATE_DATABASE

    @override
    def count_trimmed(self, server: MongoServer, databases: Collection[str]) -> Counter[str]:
        return stubs.count_trimmed(server) if stubs.STATE_DATABASE in databases else Counter()

    @override
    def verify_restored_mongo(self, url: SecretStr, backup_id: str, now: datetime) -> None:
        with stubs.open_stubs(url) as server_stubs:
            if server_stubs.namespaces():  # a backup without stubs needs no query engine
                stubs.require_resolvable(server_stubs, backup_id, now)

    @override
    def postgres_recovery_warnings(self, at: datetime) -> list[str]:
        return gateway.warn_of_later_originals(at)

    @override
    def before_postgres_recovery(self, settings: Settings, stack_dir: Path | None, at: datetime) -> None:
        gateway.recall_later_originals(settings, stack_dir, at)

    @override
    def reconcile(
        self, stores: Stores, now: datetime, *, dry_run: bool, unrepaired_datasets: Collection[str] = ()
    ) -> list[Loss]:
        if ORIGINALS in unrepaired_datasets:
            return []  # the pending repair may bring the missing originals back
        return stubs.reconcile_stubs(stores, now, dry_run=dry_run)

    @override
    def followed_until(self, stores: Stores) -> datetime | None:
        return originals.followed_until(stores)

    @override
    def undecided_databases(self, stores: Stores) -> list[str]:
        return adoption.undecided_databases(stores)

    @override
    def open_gateway_collector(
        self, settings: Settings, stores: Stores
    ) -> AbstractContextManager[Callable[[], Sample]]:
        return gateway.open_collector(settings, stores)
