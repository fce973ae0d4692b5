"""Compare `_id` values that are stored as text in Parquet files, using MongoDB's rules of equality.

The text preserves the BSON type, so values that MongoDB considers equal, such as 7 and Long(7), have different texts.
"""

from __future__ import annotations

import pyarrow as pa
import pyarrow.compute as pc

from tiering.stores.bson.keys import id_key
from tiering.stores.bson.text import format_id, parse_id

HAS_NUMBER = r'^\{(.*\{)?"\$(number|bson)'
"""Matches the text of every `_id` that can equal a differently encoded `_id`, as 7 equals Long(7)."""

_INT = '{"$numberInt": "'
_LONG = '{"$numberLong": "'
_WHOLE_DOUBLE = r'^\{"\$numberDouble": "(-?[1-9]\d{0,14})\.0"\}$'
_NEEDS_PARSING = r'^\{(.*\{)?"\$(numberD|bson)'


def comparable_texts(texts: pa.Array) -> pa.Array:
    """Normalize `_id` texts so that values that MongoDB considers equal get the same text.

    Whole numbers are rewritten by Arrow, without a Python loop.
    """
    is_json = pc.starts_with(texts, "{")
    if not is_json.true_count:
        return texts
    if pc.match_substring_regex(texts, _NEEDS_PARSING).true_count:
        texts = pc.replace_substring_regex(texts, _WHOLE_DOUBLE, _INT + r'\1"}')
        is_rare = pc.match_substring_regex(texts, _NEEDS_PARSING)
        key_texts = [format_id(id_key(parse_id(text))) for text in texts.filter(is_rare).to_pylist()]
        texts = pc.replace_with_mask(texts, is_rare, pa.array(key_texts, texts.type))
    return pc.if_else(is_json, pc.replace_substring(texts, _LONG, _INT), texts)


def is_among(texts: pa.Array, wanted: pa.Array) -> pa.Array:
    """Return a boolean array that marks the `_id` texts that equal one of the `wanted` values.

    `wanted` must already be normalized with `comparable_texts`.
    """
    return pc.is_in(comparable_texts(texts), wanted)


def comparable_bounds(least: str, greatest: str) -> tuple[str, str]:
    """Given the smallest and largest `_id` text in a file, return bounds that still hold after normalizing the IDs.

    Normalizing gives the same text to values that MongoDB considers equal, such as 7 and Long(7).
    """
    if any(least.startswith(prefix) and greatest.startswith(prefix) for prefix in (_INT, _LONG)):
        return least.replace(_LONG, _INT), greatest.replace(_LONG, _INT)
    if greatest < "{" or least >= "|":
        return least, greatest
    return min(least, "{"), max(greatest, "|")
