"""Refuse a client's read of a time range if Tiering's metadata may no longer say where all the rows are.

That can happen after a database was restored or the policy file was edited. The checks apply the same rules as
lifecycle/integrity/marks.py and lifecycle/definitions/check.py.
"""

from __future__ import annotations

import json
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from tiering import errors
from tiering.access import extras
from tiering.access.blocking import StoreThreads
from tiering.access.directory import DatasetDirectory
from tiering.access.stores.mongo import AsyncMongoDatabase
from tiering.access.stores.postgres import AsyncPostgres
from tiering.lifecycle.plan import (
    HOT_MONGO,
    HOT_POSTGRES,
    MARKS_COLLECTION,
    WARM_MONGO,
    compare_marks,
    divergences_affecting,
    find_edits,
    find_namesakes,
    format_changed_error,
    hot_until,
    require_lake_known,
    require_unaffected,
)
from tiering.model import Dataset, Form
from tiering.model.definition import Definition
from tiering.model.marks import Mark, MarkState
from tiering.policy.spans import EARLIEST, LATEST
from tiering.stores.ledger.definitions import UNITS_AWAY
from tiering.stores.ledger.reader_sql import MARK_STATE
from tiering.stores.ledger.time_formats import CONFLICT

if TYPE_CHECKING:
    from tiering.lifecycle import definitions
else:
    definitions = extras.COLD.module("tiering.lifecycle.definitions", "require_definition")


_TIME_FORMAT = CONFLICT.format("$1", "$2", "$3")
_SUBJECT = "high-water marks"


class ReconciliationCheck:
    """Checks before a read that the databases and the policy agree with Tiering's metadata.

    A restored database is detected by its high-water mark, a counter that each move writes to the databases. The object
    is bound to one event loop.
    """

    def __init__(
        self,
        directory: DatasetDirectory,
        hot: AsyncPostgres,
        ledger: AsyncPostgres,
        hot_documents: AsyncMongoDatabase,
        warm_documents: AsyncMongoDatabase,
        threads: StoreThreads,
    ) -> None:
        self._threads = threads
        self._directory = directory
        self._hot = hot
        self._ledger = ledger
        self._documents = {HOT_MONGO: (hot_documents, "hot"), WARM_MONGO: (warm_documents, "warm")}

    async def require_definition(self, dataset: Dataset, seconds: float) -> None:
        """Check that the policy's definition of a dataset matches the one recorded in Tiering's metadata.

        A successful check is cached until data next moves.

        Raises:
            PolicyError: Rows have been moved under another definition.
            NotReconciled: Tiering's metadata is newer than the Parquet files on S3.
        """
        if dataset.name in (defined := self._directory.defined):
            return
        try:
            recorded, unpinned = await self._directory.definitions(seconds)
        except errors.TieringError:
            if dataset.is_tiered:
                raise
            return  # it is read without the ledger
        policies = self._directory.policies
        current = Definition.of(dataset)
        pinned = recorded.get(dataset.name)
        is_edited = pinned is not None and bool(find_edits(pinned, current))
        if pinned is not None and not dataset.is_tiered:  # that is harmless once all of its rows are back
            counted = await self._ledger.fetch(UNITS_AWAY, dataset.name, seconds=seconds, subject=dataset.name)
            is_edited = counted[0][0] > 0
        if is_edited or find_namesakes(dataset.name, current, recorded, policies):
            await self._compare_definitions(dataset)
        elif pinned is None and any(name == dataset.name or not policies.dataset(name) for name in unpinned):
            with suppress(errors.AccessDenied):  # the evidence is in tables that a client need not be able to read
                await self._compare_definitions(dataset)
        if dataset.is_tiered_table and self._hot is self._ledger:
            with suppress(errors.AccessDenied):  # in one database, a client need not be able to read the marks
                require_lake_known(dataset.name, (await self._read_ledger([], seconds))[0])
        defined.add(dataset.name)

    async def _compare_definitions(self, dataset: Dataset) -> None:
        cause = (
            "the ledger has not recorded this policy file's definition of the dataset. Comparing it with the "
            "installed definition needs"
        )
        extras.COLD.require(
            "read",
            dataset.name,
            cause,
            "Alternatively, run `tiering install`, and use the workers' policy file for the client.",
        )
        await self._threads.read(lambda stores, _: definitions.require_definition(stores, dataset))

    async def require_reconciled(self, dataset: Dataset, begin: datetime, end: datetime, seconds: float) -> None:
        """Check that no restore or failover has made a read of this time range unreliable.

        The databases are not queried for tables whose tiers share one database, or for a range too recent to have
        moved.

        Raises:
            NotReconciled: The databases are at different points in time, and according to either of them, rows from
                `begin` or later were moved.
            PolicyError: Documents were moved under a `time_format` that this client's policy file does not have.
        """
        if not dataset.is_tiered or (dataset.form is Form.TABLE and self._hot is self._ledger):
            return
        has_moved = bool(await self._directory.locations(dataset.name, begin, end, seconds))
        if has_moved and dataset.form is Form.DOCUMENTS:
            policy = dataset.name, str(dataset.time_format), dataset.time_zone
            for conflict in await self._fetch(self._ledger, _TIME_FORMAT, seconds, *policy):
                raise format_changed_error(dataset, *conflict)
        now = datetime.now(UTC)
        if (
            not has_moved
            and hot_until(dataset, self._directory.policies.placement, min(max(begin, EARLIEST), now)) > now
        ):
            return
        if dataset.form is Form.TABLE:
            stores = [HOT_POSTGRES]
        elif has_moved:
            stores = [HOT_MONGO, WARM_MONGO]
        else:
            stores = [HOT_MONGO]
        # Reading the marks first saves a round trip. A concurrent move can then make a store seem behind, so a
        # divergence counts only if it is still there when the marks are read after the confirmations.
        state = None
        for _ in range(2):
            by_store = {store: await self._read_marks(store, seconds) for store in stores}
            latest, tokens = await self._read_ledger(
                [mark.number for marks in by_store.values() for mark in marks], seconds
            )
            state = state or latest
            detected = (compare_marks(store, marks, tokens, state) for store, marks in by_store.items())
            divergences = divergences_affecting([*state.recorded, *filter(None, detected)], stores)
            if not divergences:
                return
        units = await self._directory.locations(dataset.name, EARLIEST, LATEST, seconds)
        moved_until = {dataset.name: units[-1].end} if units else {}
        require_unaffected(
            dataset.name, begin, divergences, [mark for marks in by_store.values() for mark in marks], moved_until
        )

    async def _read_marks(self, store: str, seconds: float) -> list[Mark]:
        records: list[Any] = []
        if store == HOT_POSTGRES:
            rows = await self._fetch(self._hot, "SELECT mark::text FROM tiering.hot_mark", seconds)
            records = [json.loads(row[0]) for row in rows]
        else:
            documents, tier = self._documents[store]
            records = await documents.find(MARKS_COLLECTION, {"_id": tier}, seconds=seconds, limit=1)
        return [mark for record in records if (mark := Mark.from_json(record))]

    async def _read_ledger(self, numbers: list[int], seconds: float) -> tuple[MarkState, list[str]]:
        rows = await self._fetch(self._ledger, MARK_STATE, seconds, numbers)
        return (MarkState.from_json(json.loads(rows[0][0])), rows[0][1]) if rows else (MarkState(), [])

    @staticmethod
    async def _fetch(database: AsyncPostgres, statement: str, seconds: float, *values: Any) -> list[Any]:
        try:
            return await database.fetch(statement, *values, seconds=seconds, subject=_SUBJECT)
        except errors.NotFound:  # a database from before marks existed
            return []
