"""Read time ranges of MongoDB collections for the access client. Needs the extra `documents`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, override

from tiering.access import extras
from tiering.access.blocking import StoreThreads
from tiering.access.directory import DatasetDirectory
from tiering.access.read.documents import DocumentReader
from tiering.access.read.fields import Document, documents_to_rows
from tiering.access.read.kinds import ColdRead, RangeSource
from tiering.access.read.ranges import RangeQuery, ReadRoute
from tiering.access.read.reconciled import ReconciliationCheck
from tiering.access.read.results import ResultForm, needs_arrow, to_form
from tiering.access.stores.mongo import AsyncMongoDatabase
from tiering.model import Dataset

if TYPE_CHECKING:
    import pyarrow as pa

    from tiering.access.read import document_tables
else:
    document_tables = extras.ARROW.module("tiering.access.read.document_tables")


class DocumentRanges(RangeSource):
    """Reads time ranges of MongoDB collections. Partial results are lists of documents, stored as BSON."""

    def __init__(
        self,
        directory: DatasetDirectory,
        mongo: tuple[AsyncMongoDatabase, AsyncMongoDatabase],
        reconciled: ReconciliationCheck,
        threads: StoreThreads,
        seconds: float,
    ) -> None:
        self._documents = DocumentReader(directory, *mongo, threads)
        self._reconciled = reconciled
        self._threads = threads
        self._seconds = seconds

    @override
    async def read_warm(
        self, dataset: Dataset, request: RangeQuery, as_arrow: bool, seconds: float, route: ReadRoute
    ) -> Any:
        return await self._documents.read(dataset, request, seconds, may_be_cold=False)

    @override
    async def prepare_cold(self, dataset: Dataset, request: RangeQuery) -> tuple[ColdRead, Sequence[Any]]:
        async def read_step(step: RangeQuery) -> pa.Table:
            await self._reconciled.require_reconciled(dataset, step.begin, step.end, self._seconds)
            documents = await self._documents.read(dataset, step, self._seconds, may_be_cold=True)
            return await self._threads.convert(lambda _: document_tables.to_bson_table(documents))

        return read_step, request.columns

    @override
    async def decode(self, dataset: Dataset, columns: Any, stored: pa.Table, as_arrow: bool) -> Any:
        return document_tables.from_bson_table(stored)

    @override
    def join(self, dataset: Dataset, request: RangeQuery, parts: Sequence[Any], as_arrow: bool) -> Any:
        return _convert_documents(dataset, request.columns, [document for part in parts for document in part], as_arrow)

    @override
    async def present(self, dataset: Dataset, columns: Any, stored: pa.Table, form: ResultForm) -> Any:
        as_arrow = needs_arrow(form)
        return await self._threads.convert(
            lambda _: to_form(
                _convert_documents(dataset, columns, document_tables.from_bson_table(stored), as_arrow), form
            )
        )


def _convert_documents(dataset: Dataset, columns: Sequence[str], documents: list[Document], as_arrow: bool) -> Any:
    convert = document_tables.documents_to_table if as_arrow else documents_to_rows
    return convert(dataset, columns, documents)
