"""Run a history on a tiered dataset and its twin."""

from __future__ import annotations

from contextlib import nullcontext

from tests.suites.history.model import Violation
from tests.suites.history.simulator import Outcome
from tests.suites.twin import document_reads, existing, keys, table_reads, view_reads
from tests.suites.twin.conflicts import UpsertedDocuments
from tests.suites.twin.operations import Table
from tests.suites.twin.tables import Tables
from tests.suites.twin.world import open_world


def open_pair(world, setup, report=lambda line: None):
    existing_tables = keys.KeyedTables if getattr(setup, "time", "") in keys.TIMES else existing.ExistingTables
    if isinstance(setup, Table) and setup.cold_rows == "read":
        pair = (existing_tables if setup.layout else Tables)(world, setup, view_reads.READERS, report)
        world.lake_service.start(world.site)
        return pair
    if isinstance(setup, Table) and setup.layout:
        return existing_tables(world, setup, existing.READERS, report)
    if isinstance(setup, Table):
        return Tables(world, setup, table_reads.READERS, report)
    return UpsertedDocuments(world, setup, document_reads.READERS, report)


def run_history(history, servers, report=lambda line: None):
    """Run a history in a new world, up to its first difference."""
    with open_world(servers, history.world.databases, lake=history.world.lake) as world:
        pair = open_pair(world, history.world, report)
        for number, operation in enumerate(history.operations, start=1):
            report(f"{number:4} {operation}")
            is_watched = pair.readers is view_reads.READERS and isinstance(operation, view_reads.MOVES)
            try:
                with view_reads.compared_throughout(pair) if is_watched else nullcontext():
                    pair.step(operation)
            except Violation as violation:
                return Outcome(history.operations[:number], pair.counts, violation)
        return Outcome(history.operations, pair.counts)
