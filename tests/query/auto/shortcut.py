"""Run thousands of statements as `auto` would, but fetch the rows and open the PostgreSQL session only once.

The translation and DuckDB's settings are the real ones. Nothing is pushed down to the stores.
"""

from contextlib import ExitStack

import duckdb

from tiering.model.time_settings import TIERING_TIMES
from tiering.query.auto.api import _conform, _translate
from tiering.query.auto.plan.equivalents import MACROS
from tiering.query.auto.stores.analysis import Analysis
from tiering.query.decimals import define_decimal_macro
from tiering.query.engine import open_engine
from tiering.query.fetching import fetch_scans
from tiering.query.parsing import parse_select
from tiering.query.plan.syntax import find_dataset_needs
from tiering.query.postgres.binding import define_tables, open_statement_session
from tiering.query.scans import plan_scan
from tiering.query.sources import resolve_sources
from tiering.query.views import DatasetView


class NeedsWholeEngine(Exception):
    """The translation has failed or has a last step, so `auto` would do more than run it."""


class Shortcut(ExitStack):
    def __init__(self, stores, names, directory):
        super().__init__()
        self.stores = stores
        self.everything = f"SELECT * FROM {', '.join(names)}"
        self.directory = directory
        self.session = self.enter_context(open_statement_session(stores, TIERING_TIMES))
        self.tables = {table.name: table for table in define_tables(stores, self.session, self.everything, {})}
        for table in self.tables.values():
            table.create()
        self.engine_stack = self.enter_context(ExitStack())
        self.engine = self._open_engine()

    def run(self, statement):
        """Return DuckDB's rows, or None if `auto` leaves the statement to PostgreSQL."""
        with self.session.savepoint():
            choice = _translate(Analysis(self.session, self.session.bind(statement), self.tables))
        if choice.translation is None:
            return None
        if choice.translation.last_step:
            raise NeedsWholeEngine
        try:
            rows = self.engine.execute(choice.translation.text).to_arrow_table()  # `run_select` would bind it twice
        except duckdb.Error as exc:
            if isinstance(exc, duckdb.InternalException | duckdb.FatalException):  # it cannot be used again
                self.engine_stack.close()
                self.engine = self._open_engine()
            raise NeedsWholeEngine from exc
        return list(zip(*(column.to_pylist() for column in _conform(rows, choice.columns).columns), strict=True))

    def _open_engine(self):
        engine = self.engine_stack.enter_context(open_engine(self.stores, "300MB", 1))
        with parse_select(engine, self.everything) as select:
            sources = resolve_sources(self.stores, select, allows_untiered=True)
        columns = {name: [column.name for column in source.columns] for name, source in sources.items()}
        needs = find_dataset_needs(select, columns)
        scans = []
        for need in needs:
            source = sources[need.dataset]
            scans.append(plan_scan(engine, source.dataset, select, need, source.columns, "UTC"))
        scans = fetch_scans(engine, self.stores, scans, lambda *_: None, may_use_replica=False)
        for name in self.tables:
            self._read_locally(engine, name)
        define_decimal_macro(engine, [DatasetView(engine, *pair) for pair in zip(scans, needs, strict=True)])
        engine.execute(f"{MACROS}; CREATE SCHEMA public")
        for name in sources.keys() - self.tables.keys():  # the translation names an untiered table with its schema
            engine.execute(f'CREATE VIEW {name} AS FROM temp."{name}"')
        return engine

    def _read_locally(self, engine, name):
        """Replace the lake's files with one on disk, which costs no requests."""
        file = self.directory / f"{name}.parquet"
        is_old = "created_at < '2025-10-01'"
        engine.execute(f"""
            COPY (FROM {name} WHERE {is_old}) TO '{file}';
            CREATE TEMP TABLE recent_{name} AS FROM {name} WHERE NOT {is_old};
            CREATE OR REPLACE TEMP VIEW {name} AS FROM recent_{name} UNION ALL FROM '{file}'""")
