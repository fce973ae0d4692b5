"""Find people's rows in PostgreSQL tables during an erasure, and cache their positions to avoid repeated scans.

A table with an index on the user ID column is queried each time. Any other table is scanned once, and later steps read
only the row positions that the scan found. The cached positions miss rows that were written since, so the final scan
for leftover data reads the user ID column again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import cached_property

from psycopg2 import sql

from tiering.erasure.plan import DataSubject
from tiering.erasure.stores.heaps import ALL_ROWS, read_heap
from tiering.erasure.stores.mentions import MentionFinder
from tiering.erasure.stores.pacing import ReadPacer
from tiering.erasure.stores.postgres import PersonTable, bind_people, locate_rows
from tiering.lifecycle.schema import SubjectSurvey
from tiering.stores.postgres.connection import Postgres
from tiering.stores.progress import Progress


class RowLocator:
    """Holds the people whom one run erases, and caches where their rows were found.

    Attributes:
        people: The people to erase, without duplicates. All must have the same `until` and `later`.
        lake_counts: The number of rows per person, for each Parquet file and column that was searched. The counts stay
            valid because the files never change.
        clean_queries: The (dataset, column) pairs in which the verification query found none of the people.
    """

    def __init__(self, people: Sequence[DataSubject], survey: SubjectSurvey, scan_rate: float) -> None:
        assert len({(person.until, person.later) for person in people}) == 1
        self.people = people
        self.survey = survey
        self.scan_rate = scan_rate
        self.pacer = ReadPacer(scan_rate)
        self.lake_counts: dict[tuple[str, str], Counter[DataSubject]] = {}
        self.clean_queries: set[tuple[str, str]] = set()
        self._scopes: dict[tuple[str, str], dict[str, list[sql.Composable]]] = {}

    @cached_property
    def finder(self) -> MentionFinder:
        """A MentionFinder that searches arbitrary bytes for the IDs of the people being erased."""
        return MentionFinder(self.people)

    def query_rows[Result](
        self, database: Postgres, table: PersonTable, query: Callable[..., list[Result]]
    ) -> list[Result]:
        """Run a query on each part of a table that may contain the people's rows, and concatenate the results.

        `query(connection, scope=...)` receives a SQL condition that selects the part. The people's IDs have already
        been stored in a setting of the connection.

        Raises:
            TableReplaced: The table was renamed, dropped or rewritten, so the caller must list the tables again.
        """
        scopes = self._known_scopes(database, table)
        if scopes is None:
            return self._scan_table(database, table, query)
        results = []
        for scope in scopes:
            with read_heap(database, table.heap) as connection:
                bind_people(connection, table.column, self.people)
                results += query(connection, scope=scope)
        return results

    def list_scopes(self, database: Postgres, table: PersonTable) -> Sequence[sql.Composable]:
        """Return SQL conditions that together select all the people's rows in a table. Each is quick to evaluate."""
        scopes = self._known_scopes(database, table)
        return self._scan_table(database, table, lambda _, scope: [scope]) if scopes is None else scopes

    def forget_positions(self) -> None:
        """Clear the cached row positions, so that the next search scans the tables again."""
        self._scopes.clear()
        self.clean_queries.clear()

    def forget_table(self, database: Postgres, table: PersonTable) -> None:
        """Clear the cached row positions of one table, so that the next search scans that table again."""
        self._scopes.pop((database.name, table.heap.file_id), None)

    def _known_scopes(self, database: Postgres, table: PersonTable) -> Sequence[sql.Composable] | None:
        if not table.needs_scan:
            return [ALL_ROWS]
        return self._scopes.get((database.name, table.heap.file_id), {}).get(table.subject)

    def _scan_table[Result](
        self, database: Postgres, table: PersonTable, query: Callable[..., list[Result]]
    ) -> list[Result]:
        results = []
        scopes = []
        ranges = table.heap.split()
        progress = Progress("find rows in", table.name, len(ranges), "piece")
        for blocks in ranges:
            with read_heap(database, table.heap) as connection:
                bind_people(connection, table.column, self.people)
                scope = locate_rows(connection, table, blocks)
                if scope is not None:
                    scopes.append(scope)
                    results += query(connection, scope=scope)
            progress.advance(1)
            self.pacer.wait(blocks.size_bytes)

        # A move may still be filling a stage table, so its positions are not cached.
        if table.schema != "tiering_stage":
            self._scopes.setdefault((database.name, table.heap.file_id), {})[table.subject] = scopes
        return results
