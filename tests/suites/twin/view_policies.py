"""Give both tables a policy that refers to another table. The history view applies it, or refuses the reader."""

from __future__ import annotations

import asyncpg

from tests.suites.history.model import require
from tests.suites.history.world import time_of
from tests.suites.twin.compare import require_same
from tests.suites.twin.pair import REFUSED
from tests.suites.twin.tables import TWIN

_LIMITED_ROLE = "pg_read_all_data"
_SOURCES = {
    "SELECT name FROM public.watchlist": False,
    "SELECT min(name) FROM public.watchlist": False,
    "SELECT min(symbol) FROM <table>": True,
}
"""The queries of the view `listed`, each with whether it reads the tiered table."""
_CONDITIONS = (
    "symbol IN (TABLE <schema>.listed)",
    "NOT EXISTS (SELECT FROM <schema>.listed WHERE name = symbol)",
    "<schema>.is_listed(symbol)",
    "symbol IN (TABLE public.watchlist) AND NOT <schema>.is_listed(symbol || 'x')",
)
_CREATE = """
    CREATE SCHEMA <schema>; CREATE VIEW <schema>.listed (name) AS {source};
    CREATE FUNCTION <schema>.is_listed(text) RETURNS bool LANGUAGE sql STABLE AS 'SELECT $1 IN (TABLE <schema>.listed)';
    ALTER TABLE <table> ENABLE ROW LEVEL SECURITY; CREATE POLICY drawn ON <table> USING ({condition})"""


def compare_under_policy(pair, reader, begin, end, random):
    world = pair.world
    source = random.choice(list(_SOURCES))
    world.execute("CREATE TABLE IF NOT EXISTS public.watchlist (name) AS VALUES ('AA'), ('ZZ')")
    _run_on_both(pair, _CREATE.format(source=source, condition=random.choice(_CONDITIONS)))
    statement = f"SELECT t::text FROM {{}} t WHERE {pair.in_range(begin, end)} ORDER BY ts, symbol, n"
    try:
        pair.command("install", "--at", time_of(0))
        world.execute(f"SET ROLE {_LIMITED_ROLE}")
        ours = world.fetch(statement.format(f"history.{pair.hot.partition('.')[2]}"))
        require(not _SOURCES[source], "the view applies a policy that reads the tiered table", source)
        return require_same(f"{reader} differs", ours, world.fetch(statement.format(TWIN)), detail=source)
    except asyncpg.InsufficientPrivilegeError as error:
        require(_SOURCES[source] and "would miss its moved rows" in str(error), f"{reader} is refused", error)
        pair.counts["by design: policy-reads-tiered"] += 1
        return REFUSED
    finally:
        world.execute("RESET ROLE")
        _run_on_both(pair, "DROP POLICY drawn ON <table>; ALTER TABLE <table> DISABLE ROW LEVEL SECURITY")
        pair.command("install", "--at", time_of(0))
        _run_on_both(pair, "DROP SCHEMA <schema> CASCADE")


def _run_on_both(pair, statements):
    for schema, table in (("our_policy", pair.hot), ("twin_policy", TWIN)):
        pair.world.execute(statements.replace("<schema>", schema).replace("<table>", table))
