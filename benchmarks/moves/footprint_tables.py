"""Two tables of the kind that people tier first: JSON events, and long text that PostgreSQL compresses."""

from __future__ import annotations

from benchmarks.ground import BenchmarkContext
from tests.support.setups.installation import NOW

FULL_ROWS = {"events": 1_000_000, "reports": 40_000}
DUE_BEFORE = "2025-06-01Z"
"""The rows before this time are due at NOW: 71% of `events`, in 17 units, and all of `reports` but one, in one unit."""

_TABLES = {
    "events": """
CREATE TYPE public.lvl AS ENUM ('debug', 'info', 'warn');
CREATE TABLE public.events (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), at timestamptz NOT NULL, account int,
    level public.lvl, ip inet, tags text[], amount numeric, message text, payload jsonb);
CREATE INDEX ON public.events (at);
CREATE INDEX ON public.events (account);
INSERT INTO public.events (at, account, level, ip, tags, amount, message, payload)
SELECT timestamptz '2024-01-01Z' + interval '{seconds} s' / {rows} * n, n % 5000,
    ('{{debug,info,warn}}'::public.lvl[])[1 + n % 3], '192.0.2.0'::inet + n % 250, ARRAY['t' || n % 7, 'u' || n % 90],
    n % 9999 / 100.0, 'request ' || md5(n::text) || ' finished for account ' || n % 5000,
    jsonb_build_object('path', '/api/v1/items/' || n, 'status', 200 + n % 3, 'agent', repeat('Mozilla ', 12),
        'trace', md5((n + 1)::text), 'ms', n % 977, 'h', jsonb_build_object('a', n, 'b', 'xx' || n % 13))
FROM generate_series(1, {rows}) n""",
    "reports": """
CREATE TABLE public.reports (id bigserial PRIMARY KEY, at timestamptz NOT NULL, body text);
CREATE INDEX ON public.reports (at);
INSERT INTO public.reports (at, body)
SELECT timestamptz '2024-01-01Z' + interval '40000 min' / {rows} * n, repeat(md5(n::text), 640)
FROM generate_series(1, {rows}) n;
INSERT INTO public.reports (at) VALUES ('{now}')""",
}


def policy_text(table: str) -> str:
    """A policy that moves the table's rows to the lake after six months."""
    return f"""
telemetry: {{warm_to_cold: 6mo, retention: 20y}}
datasets:
  {table}: {{class: telemetry, table: public.{table}, time_column: at, key: [id], unit: 1mo}}
"""


def create_table(context: BenchmarkContext, database: str, table: str, rows: int, seconds: int = 63_000_000) -> None:
    """Create and fill `events` (530 bytes a row, over `seconds`) or `reports` (20 KB a row, 350 bytes on disk)."""
    context.admin(_TABLES[table].format(rows=rows, now=NOW, seconds=seconds), database)
    context.admin(f"VACUUM (ANALYZE) public.{table}", database)
    context.settle()
