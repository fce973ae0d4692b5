"""The fixed precision and scale with which MongoDB decimal fields are stored in Parquet.

Each Decimal128 value has its own scale, but all values in a Parquet column must share one scale.
"""

from __future__ import annotations

from decimal import Context, Decimal

PRECISION = 38
SCALE = 9

_STEP = Decimal(1).scaleb(-SCALE)
_CONTEXT = Context(prec=PRECISION, traps=[])


def to_column_value(number: Decimal) -> Decimal | None:
    """Rescale a number to the decimal column's scale, or return None if the column cannot hold it exactly."""
    scaled = number.quantize(_STEP, context=_CONTEXT)
    return scaled if scaled.is_finite() and scaled == number else None
