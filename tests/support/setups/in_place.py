"""Helpers for tables whose units are exported in place."""

from __future__ import annotations

from contextvars import Context
from datetime import timedelta

from tests.support.setups.installation import NOW
from tiering.context import open_current_stores
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.plan.moves import plan_moves
from tiering.lifecycle.steps import run_group
from tiering.model import Transition

NO_WARM_TIER = ("hot_to_warm: 3mo, compression: 3mo, warm_to_cold: 6mo", "warm_to_cold: 3mo")
"""The replacement in the shop's policy that sends its rows directly to the lake."""

ANY_SIZE = ("key: [id], unit: 1mo}", "key: [id], unit: 1mo, route: prefer_in_place}")
"""The replacement in the shop's policy that exports its few events in place."""

EVENTS_IN_PLACE = """
ALTER TABLE events ADD who text COLLATE "C", ADD payload jsonb, ADD price numeric;
UPDATE events SET who = 'person-number-' || id % 7, payload = jsonb_build_object('n', n), price = n / 8.0;
ANALYZE events"""
"""Gives the shop's events a person and some values that are stored as text."""

MORE_EVENTS = """
INSERT INTO events SELECT n, n, timestamptz '2025-01-01Z' + n * interval '10 s' FROM generate_series(2001, 100000) n;
ANALYZE events"""
"""Makes January large enough to be exported in place without any setting."""


def set_parameter(site, name, value):
    """Set a PostgreSQL parameter for the future sessions in the hot database."""
    [(database,)] = site.sql("SELECT current_database()")
    site.sql(f'ALTER DATABASE "{database}" SET {name} = %s', (value,))


def count_exports(site):
    """Count the moves that were committed in place."""
    statement = """SELECT count(*) FROM tiering.move m WHERE details ->> 'rows_stamp' <> ''
                   AND EXISTS (SELECT FROM tiering.audit a WHERE action = 'warm-to-cold'
                               AND (a.details ->> 'move_id')::bigint = m.move_id)"""
    return site.sql(statement, database="warm")[0][0]


def list_cancellations(site):
    """List why direct exports were cancelled."""
    rows = site.sql("SELECT problem FROM tiering.move WHERE details ? 'outdated_at' ORDER BY move_id")
    return [problem for (problem,) in rows]


def saved_files(site):
    """List the tables that hold the second copy of a Parquet file."""
    statement = """SELECT table_schema || '.' || table_name FROM information_schema.columns
                   WHERE column_name = 'tiering parquet bytes' ORDER BY 1"""
    return [table for (table,) in site.sql(statement)]


def begin_move(site, dataset="events", hours_later=0):
    """Record the one move that is due, and return its ID."""

    def begin(stores):
        definition = lifecycle.require_dataset(stores, dataset)
        residences, newest = lifecycle.survey_dataset(stores, definition)
        plan = plan_moves(definition, residences, newest, NOW + timedelta(hours=hours_later), [Transition.HOT_TO_WARM])
        [move_id] = lifecycle.begin_moves(stores, plan)
        return move_id

    return _with_stores(site, begin)


def run_steps(site, move_id, steps, hours_later=0):
    """Run some steps of a move, and return its record."""

    def run(stores):
        outcome = run_group(stores, [move_id], NOW + timedelta(hours=hours_later), "test", steps)
        assert not outcome.failed, outcome.failed
        return stores.ledger.read_move(move_id)

    return _with_stores(site, run)


def _with_stores(site, function):
    def call():
        with site.entered(), open_current_stores() as stores:
            return function(stores)

    return Context().run(call)
