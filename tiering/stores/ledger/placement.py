"""Store pins, which are decisions to move data to another tier earlier or later than the policy says.

`lifecycle/plan/placement.py` makes the decisions. The table `tiering.pin` has one row per kind of move for each dataset
or time range, so a time range has at most two rows. Rows are updated in place. Expired pins are kept, because Tiering
uses them to calculate how long data has been in its current tier.
"""

from __future__ import annotations

import json
from dataclasses import asdict

from psycopg2.extensions import connection as Connection

from tiering.model import Pin, Term, Transition
from tiering.stores.postgres.connection import Postgres, execute, fetch


def list_pins(database: Postgres, dataset: str | None = None) -> list[Pin]:
    """List the decisions to move data earlier or later than the policy says (pins), including expired ones.

    If `dataset` is None, all datasets are included.
    """
    with database.transaction("list pins of", dataset or "all datasets", read_only=True) as connection:
        rows = fetch(
            connection,
            """SELECT dataset, begin_at, transition, shift_seconds, terms, decided_at, until_at, symbol
               FROM tiering.pin WHERE %(dataset)s::text IS NULL OR dataset = %(dataset)s
               ORDER BY dataset, begin_at NULLS FIRST, symbol, transition""",
            {"dataset": dataset},
        )
    pins = []
    for name, begin, step, shift, stored_terms, decided, until, symbol in rows:
        terms = tuple(Term(**term) for term in stored_terms)
        pins.append(Pin(name, begin, Transition(step), shift, terms, decided, until, symbol))
    return pins


def put_pin(connection: Connection, pin: Pin, expected: Pin | None) -> bool:
    """Store a decision to move data earlier or later (a pin), and return whether it was stored.

    It is only stored if the current pin still equals `expected`. Otherwise, two concurrent runs could both change the
    timing of the same move.
    """
    key = (pin.dataset, pin.begin, pin.symbol, pin.transition)
    values = (pin.shift_seconds, json.dumps([asdict(term) for term in pin.terms]), pin.decided_at, pin.until, *key)
    if expected is None:
        statement = """INSERT INTO tiering.pin (shift_seconds, terms, decided_at, until_at,
                                                dataset, begin_at, symbol, transition)
                       VALUES (%s, %s, %s, %s, %s, %s, %s, %s) ON CONFLICT DO NOTHING"""
        return execute(connection, statement, values) == 1
    statement = """UPDATE tiering.pin SET shift_seconds = %s, terms = %s, decided_at = %s, until_at = %s
                   WHERE dataset = %s AND begin_at IS NOT DISTINCT FROM %s AND symbol = %s AND transition = %s
                     AND shift_seconds = %s AND decided_at = %s AND until_at = %s"""
    previous = (expected.shift_seconds, expected.decided_at, expected.until)
    return execute(connection, statement, (*values, *previous)) == 1
