"""With `cold_rows: read`, send the same SQL to the views and to the twin. Only an outdated snapshot may fail."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from random import Random

import psycopg2

from tests.suites.history.model import Violation, require
from tests.suites.twin import operations as op
from tests.suites.twin.columns import TYPES, literal, quoted
from tests.suites.twin.compare import require_same
from tests.suites.twin.pair import Reader
from tests.suites.twin.table_reads import compare_live, compare_range
from tests.suites.twin.tables import TWIN
from tests.suites.twin.view_policies import compare_under_policy
from tests.support.statement_forms import FORMS, RETRY, FormReaders, wrong_answers

MOVES = (op.Move, op.Compact, op.Rehydrate, op.Untier, op.UntierAll, op.Sweep)
"""The operations that change no row."""

PAUSE_SECONDS = 0.15
"""Between the reads during a move, which needs a moment without readers for its locks."""

_ALL_ROWS = "SELECT t::text FROM {} t ORDER BY ts, symbol, n"
_STATEMENTS = (
    "SELECT t::text FROM <table> t WHERE {where} ORDER BY ts, symbol, n",
    "SELECT t::text FROM <table> t WHERE {where} ORDER BY ts DESC, symbol, n LIMIT 3",
    "SELECT t::text FROM <table> t WHERE {where} AND symbol = (SELECT 'AA') ORDER BY ts, n",
    "SELECT t::text FROM <table> t WHERE {where} AND {column} >= {value} ORDER BY {column}, ts, symbol, n",
    "SELECT count(*), {extremes} FROM <table> WHERE {where}",
    "SELECT symbol, count(DISTINCT {column}) FROM <table> WHERE {where} GROUP BY 1 ORDER BY 1",
    "SELECT count(*) FROM (SELECT * FROM <table> WHERE {where}) t JOIN twin USING (symbol, ts, n)",
    "SELECT (SELECT count(*) FROM <table> WHERE {where} AND symbol = s) FROM unnest(ARRAY['AA', 'BB', NULL]) s",
)


def compare_history(pair, reader, begin, end, random):
    pair.install()
    types = {column: TYPES[pair.columns[column]] for column in ("symbol", "n", *pair.others)}
    column = random.choice([column for column, type_ in types.items() if type_.is_ordered])
    statement = random.choice(_STATEMENTS).format(
        where=pair.as_sql(begin, end, pair.choose_filter(random, is_for_sql=True)),
        column=quoted(column),
        extremes="min(ts)::text, max(ts)::text" if TYPES[pair.time_type].has_extremes else "max(ts::text)",
        value=f"{literal(random.choice(types[column].plain))}::{types[column].sql}",
    )
    view = f"history.{pair.hot.partition('.')[2]}"
    ours, twins = (pair.world.fetch(statement.replace("<table>", table)) for table in (view, TWIN))
    return require_same(f"{reader} differs", ours, twins, detail=statement)


READERS = {
    "live": Reader(compare_live, (10, 30)),
    "history": Reader(compare_history, (20, 70)),
    "policy": Reader(compare_under_policy, (0.5, 2)),
    "read rows": Reader(compare_range, (2, 0.3)),
}


@contextmanager
def compared_throughout(pair):
    """Read all rows again and again during the block, and in drawn forms of statement that wait for its end."""
    pair.install()
    pair.confirm_values()
    url = pair.world.site.setting("hot_pg_url")
    is_done = threading.Event()
    random = Random(repr(pair.units))
    view = random.choice((f"live.{pair.name}", f"history.{pair.hot.partition('.')[2]}"))

    def compare_until_done():
        with closing(psycopg2.connect(url, options="-c statement_timeout=120s")) as connection:
            while not is_done.wait(PAUSE_SECONDS):
                with suppress(psycopg2.errors.SerializationFailure), connection, connection.cursor() as cursor:
                    cursor.execute(_ALL_ROWS.format(view))
                    require_same("live during a move differs", cursor.fetchall(), expected_rows)
                    pair.counts["compared: live during a move, all"] += 1

    expected_rows = pair.world.site.sql(_ALL_ROWS.format(TWIN))
    with closing(FormReaders(url, view, random.sample(list(FORMS), 3))) as readers:
        with readers.waiting() as answers, ThreadPoolExecutor(1) as pool:
            reading = pool.submit(compare_until_done)
            try:
                yield
            finally:
                is_done.set()
        if isinstance(error := reading.exception(), psycopg2.Error):
            raise Violation("live fails during a move", error) from error
        reading.result()
        require(not wrong_answers(answers, readers.digest(TWIN)), "a statement that waited differs", answers)
    for form, answer in answers.items():
        pair.counts["by design: view-old-snapshot" if answer == RETRY else f"compared: {form}, all"] += 1
