"""Compare two answers by value and by type, which `==` does not: it takes 1 for 1.0 and -0.0 for 0.0, and no NaN."""

from __future__ import annotations

from datetime import datetime
from uuid import UUID

import pyarrow as pa

from tests.suites.history.model import Violation


def describe(value):
    """Return a text that is equal only for equal values of equal types, with their keys in the same order."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{name!r}: {describe(one)}" for name, one in value.items()) + "}"
    if type(value) in (list, tuple):
        return f"{type(value).__name__}[{', '.join(map(describe, value))}]"
    if isinstance(value, UUID):  # asyncpg has a subclass
        return f"UUID {value}"
    if isinstance(value, datetime):  # each library has its own object for UTC
        return f"datetime {value.isoformat()}"
    return f"{type(value).__name__} {value!r}"


def require_same(rule, ours, twins, *, is_ordered=True, detail=""):
    """Compare two lists of rows, and raise a Violation that shows the first difference."""
    ours, twins = ([describe(row) for row in rows] for rows in (ours, twins))
    if not is_ordered:
        ours = sorted(ours)
        twins = sorted(twins)
    if ours == twins:
        return
    extra, missing = ([row for row in one if row not in other] for one, other in ((ours, twins), (twins, ours)))
    if not extra and not missing:
        extra = ours
        missing = twins
    shown = "".join(f"\n  {side}: {row}" for side, rows in (("ours", extra), ("twin", missing)) for row in rows[:3])
    raise Violation(rule, f"{len(ours)} rows, and the twin has {len(twins)}. {detail}{shown}")


def as_numbers(table):
    """List an Arrow table's rows. Dates and timestamps become integers, as Python's have a shorter range."""
    for place, field in enumerate(table.schema):
        if pa.types.is_date(field.type) or pa.types.is_timestamp(field.type):
            integers = pa.int32() if pa.types.is_date(field.type) else pa.int64()
            table = table.set_column(place, field.name, table.column(place).cast(integers))
    return [
        {name: str(one) if isinstance(one, UUID) else one for name, one in row.items()} for row in table.to_pylist()
    ]


def types_of(schema):
    """List the (name, type) of each column. Arrow's kinds of offsets and its names of UTC are not told apart."""
    return [(field.name, str(field.type).replace("large_", "").replace("Etc/UTC", "UTC")) for field in schema]
