"""Normalize MongoDB `_id` values, so that equal values such as 7, Long(7) and 7.0 have identical bytes.

The normalized form is called the key. A key is itself a BSON value, so a filter can use it to find the document. The
`_id`s stored in the documents are not changed.

Source: https://www.mongodb.com/docs/manual/reference/bson-type-comparison-order/
"""

from __future__ import annotations

import struct
from decimal import Decimal

from tiering.stores.bson.edit import (
    ARRAY,
    DOCUMENT,
    DOUBLE,
    INT32,
    INT64,
    STRING,
    Element,
    join_fields,
    split_array,
    split_fields,
)

OBJECT_ID = 7
DECIMAL = 19
RESPELLED_TYPES = (DOUBLE, DOCUMENT, ARRAY, INT64, DECIMAL)
"""The BSON types whose values `id_key` may encode differently."""

_NAN = struct.pack("<Bd", DOUBLE, float("nan"))


def id_key(element: Element) -> Element:
    """Normalize a BSON `_id` so that equal numbers, such as 7, Long(7) and 7.0, have identical bytes.

    Each number is converted to the smallest type that holds it exactly.
    """
    kind = element[0]
    if kind == INT64:
        return _number_key(struct.unpack_from("<q", element, 1)[0])
    if kind == DOUBLE:
        return _number_key(struct.unpack_from("<d", element, 1)[0])
    if kind == DECIMAL:
        return _decimal_key(element)
    if kind in (DOCUMENT, ARRAY):
        fields = split_fields(element[1:])
        if len(join_fields(fields)) == len(element) - 1:  # otherwise it repeats a name
            return element[:1] + join_fields({name: id_key(value) for name, value in fields.items()})
    return element


def has_text(element: Element) -> bool:
    """Return whether a BSON value is or contains a string, in which case a collation affects how it is compared."""
    if element[0] in (DOCUMENT, ARRAY):
        return any(map(has_text, split_array(element)))
    return element[0] == STRING


def _number_key(number: float) -> Element:
    if -(2**63) <= number < 2**63 and number == int(number):
        is_small = -(2**31) <= number < 2**31
        return struct.pack("<Bi", INT32, int(number)) if is_small else struct.pack("<Bq", INT64, int(number))
    return _NAN if Decimal(number).is_nan() else struct.pack("<Bd", DOUBLE, number)


def _decimal_key(element: Element) -> Element:
    from bson.decimal128 import Decimal128, create_decimal128_context  # the ledger does not load MongoDB's driver

    try:
        number = Decimal128.from_bid(element[1:]).to_decimal()
    except ArithmeticError:  # more digits than the format allows
        return element
    if number.is_nan():
        return _NAN
    if -(2**63) <= number < 2**63 and number == int(number):
        return _number_key(int(number))
    if float(number) == number:
        return _number_key(float(number))
    return element[:1] + Decimal128(number.normalize(create_decimal128_context())).bid
