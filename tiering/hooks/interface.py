"""Declare the calls that Tiering's core makes to its TradingAgents-CN integration ("the platform").

A "trimmed" document is one that the gateway has moved out of the application's MongoDB.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager
from datetime import datetime
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from pathlib import Path

    from pydantic import SecretStr

    from tiering.model import Dataset, Unit
    from tiering.model.reconcile import Loss
    from tiering.model.watched import Sample
    from tiering.settings import Settings
    from tiering.stores.mongo.server.connection import MongoServer
    from tiering.stores.opening import Stores


class Platform(Protocol):
    """The checks and queries that the TradingAgents-CN integration provides to Tiering's core.

    Every method is abstract, so that a missing safety check cannot silently do nothing.
    """

    @abstractmethod
    def require_deletable_rows(
        self, stores: Stores, dataset: Dataset, keys: Mapping[Unit, set[bytes]], now: datetime
    ) -> None:
        """Raise HeldError if a row that is about to be deleted is the only copy of a document that was moved out of
        MongoDB.
        """

    @abstractmethod
    def wait_for_adoption(self, stores: Stores, wait_seconds: float) -> None:
        """Wait for a running import from TradingAgents-CN (`tiering adopt`) to finish its current pass.

        An erasure calls this, because a pass that began earlier may still copy the erased person's data.

        Raises:
            LeaseHeld: The pass did not end in time.
        """

    @abstractmethod
    def erasure_limits(self, stores: Stores, names: Collection[str]) -> list[str]:
        """Return messages about the data in TradingAgents-CN that erasing the people with these IDs does not remove."""

    @abstractmethod
    def list_document_ids(self, stores: Stores, names: Collection[str]) -> dict[str, set[str]]:
        """Before an erasure: return the `_id`s of each person's copied documents that lack them as `subject`."""

    @abstractmethod
    def rewrite_encrypted(
        self, stores: Stores, names: Collection[str], find: Callable[[bytes], Collection[str]], wait_seconds: float
    ) -> None:
        """After an erasure: stop using the encrypted objects and the records that contain what it has deleted.

        `find` returns those of the IDs that occur in some bytes. A failure is left for `search_documents` to report.
        """

    @abstractmethod
    def search_documents(
        self, stores: Stores, names: Collection[str], find: Callable[[bytes], Collection[str]]
    ) -> tuple[Counter[tuple[str, str]], str]:
        """Count the copied documents that contain an ID, by (ID, collection), and say what could not be read."""

    @abstractmethod
    def list_erased_names(self, stores: Stores, is_erased: Callable[[str, datetime], bool]) -> tuple[set[str], str]:
        """After a restore: return the erased people that copied documents name, and say what could not be read."""

    @abstractmethod
    def name_collections(self, stores: Stores) -> dict[str, str]:
        """Map the names by which a query may refer to a copied collection to its `database.collection`."""

    @abstractmethod
    def read_collection(
        self,
        stores: Stores,
        namespace: str,
        is_wanted: Callable[[datetime], bool],
        warn: Callable[[str], None],
        *,
        has_documents: bool,
    ) -> Iterator[list[dict[str, Any]]]:
        """For a query: yield batches of a copied collection's rows, with the columns of query/collections.py.

        Only rows whose time `is_wanted` are read. Without `has_documents`, their column `document` is None.
        """

    @abstractmethod
    def lock_out_trims(self, server: MongoServer, ledger_url: SecretStr) -> AbstractContextManager[None]:
        """Keep the gateway from moving documents out of MongoDB ("trimming") while a dump without an oplog runs.

        Such a dump would miss the documents that are removed in the meantime.

        Raises:
            CommitConflict: A running trim did not end in time, or a trim may have run during the dump.
        """

    @abstractmethod
    def is_gateway_database(self, database: str) -> bool:
        """Return whether this is the MongoDB database in which the gateway records which documents it has moved out."""

    @abstractmethod
    def count_trimmed(self, server: MongoServer, databases: Collection[str]) -> Counter[str]:
        """Count, by database, the documents that the gateway has moved out of MongoDB. `databases` are those the login
        may read.
        """

    @abstractmethod
    def verify_restored_mongo(self, url: SecretStr, backup_id: str, now: datetime) -> None:
        """Check a test restore of MongoDB: raise VerificationError if it refers to moved-out documents that Tiering no
        longer has.
        """

    @abstractmethod
    def postgres_recovery_warnings(self, at: datetime) -> list[str]:
        """Return warnings about the documents moved out of MongoDB whose only copy a PostgreSQL recovery to `at` would
        lose.
        """

    @abstractmethod
    def before_postgres_recovery(self, settings: Settings, stack_dir: Path | None, at: datetime) -> None:
        """Before PostgreSQL is recovered to `at`, copy the documents that it would lose back into the application's
        MongoDB.

        A failure is logged, and does not stop the recovery. `stack_dir` is the directory of the embedded servers, whose
        PostgreSQL may be started for this.
        """

    @abstractmethod
    def reconcile(
        self, stores: Stores, now: datetime, *, dry_run: bool, unrepaired_datasets: Collection[str] = ()
    ) -> list[Loss]:
        """After `tiering reconcile`, compare the gateway's placeholders for moved-out documents with Tiering's
        metadata.

        Record the placeholders that the metadata lacks, and return the documents that have been lost.
        """

    @abstractmethod
    def followed_until(self, stores: Stores) -> datetime | None:
        """Return when the last complete sync from TradingAgents-CN (`tiering adopt follow`) began, or None if it is not
        synced.
        """

    @abstractmethod
    def undecided_databases(self, stores: Stores) -> list[str]:
        """List the MongoDB databases that may belong to TradingAgents-CN, and that the operator has yet to confirm or
        rule out.
        """

    @abstractmethod
    def open_gateway_collector(
        self, settings: Settings, stores: Stores
    ) -> AbstractContextManager[Callable[[], Sample]]:
        """Return a context manager that yields a function for reading the gateway's metrics. It needs
        TIERING_PLATFORM_URL.
        """
