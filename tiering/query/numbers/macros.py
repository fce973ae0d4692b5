"""Define the DuckDB macros that rewrite.py calls, and refuse a statement that would confuse a number with a text.

A key is a text that sorts as MongoDB sorts the value, and is exact for 64-bit integers and for decimals. Its first
character is 0 for NaN, 1 to 5 for the other numbers, and 6 for anything else in a `json` field. In an `_id`, 6 is for
texts, 7 for embedded documents, 8 for binary data, 9 for ObjectIds, and a colon for the rest.
Source: https://www.mongodb.com/docs/manual/reference/bson-type-comparison-order/
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from tiering.query.engine import quote_identifier, quote_literal
from tiering.query.numbers.constants import NUMBER, IdConstants
from tiering.query.numbers.rewrite import NumberOperands, text_comparison_error
from tiering.query.plan.syntax import BadQuery
from tiering.query.stores import duck
from tiering.query.views import DatasetView

_WRAPPED = r"""'^\{"\$number(?:Int|Long|Double|Decimal)": ?"([^"]+)"\}$'"""
_IS_NUMERIC_TYPE = "regexp_matches(typeof(x), '^(U?(TINY|SMALL|BIG|HUGE)INT|U?INTEGER|FLOAT|DOUBLE|DECIMAL.*)$')"
_PARTS = r"regexp_extract(n, '^-?(\d+)\.?(\d*)(?:[eE]([-+]?\d+))?$', ['whole', 'fraction', 'exponent'])"
_SIGNIFICANT = "ltrim(p.whole || p.fraction, '0')"
_MAGNITUDE = f"length({_SIGNIFICANT}) - length(p.fraction) + coalesce(TRY_CAST(p.exponent AS INTEGER), 0)"
# A lambda over a list of one element gives a name to a value, which a macro would compute at each use.
_MACROS = (
    f"""tiering_number_key(n) AS CASE
        WHEN regexp_full_match(n, '[1-9][0-9]*') THEN '4' || (50000 + length(n)) || rtrim(n, '0')
        WHEN lower(n) IN ('nan', '-nan') THEN '0' WHEN lower(n) LIKE '-inf%' THEN '1' WHEN lower(n) LIKE 'inf%' THEN '5'
        ELSE list_transform([{{'is_negative': starts_with(n, '-'), 'parts': {_PARTS}}}], lambda number:
            list_transform([number.parts], lambda p: CASE
                WHEN {_SIGNIFICANT} = '' THEN '3'
                WHEN number.is_negative THEN '2' || (50000 - ({_MAGNITUDE}))
                    || translate(rtrim({_SIGNIFICANT}, '0'), '0123456789', '9876543210') || '~'
                ELSE '4' || (50000 + {_MAGNITUDE}) || rtrim({_SIGNIFICANT}, '0') END)[1])[1] END""",
    # A double is stored with as few digits as identify it. To equal a 64-bit integer, it needs all of them.
    # DuckDB 2 casts a constant even in a branch that is not taken.
    """tiering_double_digits(n) AS CASE WHEN abs(TRY_CAST(n AS DOUBLE)) BETWEEN 9e15 AND 1e19
        THEN TRY_CAST(TRY_CAST(n AS DOUBLE) AS HUGEINT)::VARCHAR ELSE n END""",
    f"""tiering_digits(x) AS CASE
        WHEN starts_with(x, '{{"$numberDouble"')
            THEN tiering_double_digits(nullif(regexp_extract(x, {_WRAPPED}, 1), ''))
        WHEN starts_with(x, '{{"$number') THEN nullif(regexp_extract(x, {_WRAPPED}, 1), '') END""",
    f"""tiering_value_key(x) AS CASE
        WHEN typeof(x) = 'DOUBLE' THEN tiering_number_key(tiering_double_digits(x::VARCHAR))
        WHEN {_IS_NUMERIC_TYPE} THEN tiering_number_key(x::VARCHAR)
        WHEN regexp_matches(x::VARCHAR, {_WRAPPED}) THEN tiering_number_key(tiering_digits(x::VARCHAR))
        ELSE '6' || x::VARCHAR END""",
    f"""tiering_id_key(x) AS CASE
        WHEN {_IS_NUMERIC_TYPE} OR starts_with(x::VARCHAR, '{{"$number') THEN tiering_value_key(x)
        WHEN regexp_full_match(x::VARCHAR, '[0-9a-f]{{24}}') THEN '9' || x::VARCHAR
        WHEN starts_with(x::VARCHAR, '"') THEN '6' || coalesce(TRY_CAST(x::VARCHAR AS JSON) ->> '$', x::VARCHAR)
        WHEN starts_with(x::VARCHAR, '{{"$binary"') THEN '8' || x::VARCHAR
        WHEN starts_with(x::VARCHAR, '{{"$') THEN ':' || x::VARCHAR
        WHEN starts_with(x::VARCHAR, '{{') THEN '7' || x::VARCHAR
        ELSE '6' || x::VARCHAR END""",
    # A field that is one Decimal128 is stored as its digits.
    f"""tiering_json_key(x) AS CASE WHEN regexp_full_match(x::VARCHAR, '{NUMBER}|NaN|-?Infinity')
        THEN tiering_number_key(x::VARCHAR) ELSE tiering_value_key(x) END""",
    "tiering_key_kind(k) AS translate(left(k, 1), '2345', '1111')",
    """tiering_if_same_kind(test, a, b, c) AS
        CASE WHEN tiering_key_kind(a) = tiering_key_kind(b) AND tiering_key_kind(a) = tiering_key_kind(c)
        THEN test END""",
    "tiering_id_scalar(x) AS coalesce(tiering_digits(x), x)",
    # A decimal becomes a JSON string, because DuckDB reads every JSON number with a fraction as a double.
    r"""tiering_plain_json(x) AS regexp_replace(
        regexp_replace(x::VARCHAR, '\{"\$numberDecimal": ?("[^"]+")\}', '\1', 'g'),
        '(\{"\$date": ?\{[^{}]*\}\})|\{"\$number(?:Int|Long|Double)": ?"([^"]+)"\}', '\1\2', 'g')""",
    """tiering_json_scalar(x JSON) AS tiering_plain_json(x)::JSON,
        (x VARCHAR) AS coalesce(tiering_digits(x), tiering_plain_json(x))""",
    f"""tiering_member_text(x, path) AS
        coalesce(nullif(regexp_extract(json_extract(x, path)::VARCHAR, {_WRAPPED}, 1), ''), x ->> path)""",
    "tiering_not(test) AS NOT test",
    "tiering_or_null(test) AS test OR NULL",
    "tiering_keyed(key, x) AS CASE WHEN x IS NOT NULL THEN {'key': key, 'item': x} END",
    "tiering_without_keys(items) AS list_transform(items, lambda keyed: keyed.item)",
)
_IS_NUMBER = """starts_with(_id, '{"$number')"""
_IS_NUMBER_TEXT = f"NOT {_IS_NUMBER} AND length(_id) <> 24 AND TRY_CAST(_id AS DOUBLE) IS NOT NULL"
_QUOTING_HINT = """Write a number without quotes, as in `_id = 3`, and a text with double quotes: `_id = '"3"'`."""


class AmbiguousId(BadQuery):
    """A statement could mean the number 3 or the text "3" as an `_id`."""


def define_number_macros(
    engine: duck.Connection,
    operands: NumberOperands,
    views: Mapping[str, DatasetView],
    warn: Callable[[str], None],
    *,
    is_ad_hoc: bool,
) -> None:
    """Create the macros for a rewritten statement, once its rows are fetched.

    `views` lacks the adopted collections. A statement that is not ad hoc may select the documents to delete, so it
    never takes a text for a number.

    Raises:
        AmbiguousId: The statement does not say whether it means the numeric or the text `_id`s, and would match both.
        BadQuery: The statement would compare numeric `_id`s as text.
    """

    def find_id(columns: Iterable[tuple[str, str]], test: str) -> str | None:
        for dataset, _ in sorted(columns):
            view = views.get(dataset)
            rows_name = view.stored_view if view else quote_identifier(dataset)
            condition, values = view.scan.condition if view else ("true", [])
            statement = f"SELECT _id FROM {rows_name} WHERE {condition} AND {test} LIMIT 1"
            if rows := engine.execute(statement, values).fetchall():
                return str(rows[0][0])
        return None

    for column, clause in operands.textual_columns.items():
        if find_id([column], _IS_NUMBER):
            raise text_comparison_error(clause, column[1])
    for definition in _MACROS:
        engine.execute(f"CREATE TEMP MACRO {definition}")
    # Where all IDs are text, DuckDB casts them to the other operand's type.
    is_cast = is_ad_hoc and find_id(operands.joined_columns, _IS_NUMBER) is None
    engine.execute(f"CREATE TEMP MACRO tiering_join_key(x) AS {'x' if is_cast else 'tiering_id_key(x)'}")
    if find_id(operands.quoted_columns, _IS_NUMBER):
        raise AmbiguousId("query", "SQL", "a number in quotes is compared with numeric `_id`s", _QUOTING_HINT)
    if not find_id(operands.ranged_columns, _IS_NUMBER) and (text := find_id(operands.ranged_columns, _IS_NUMBER_TEXT)):
        warn(f'`_id`s such as "{text}" are text, which no comparison with a number matches. Write `_id::bigint`.')
    casts_numbers = not is_ad_hoc and find_id(operands.cast_columns, _IS_NUMBER)
    if casts_numbers and (text := find_id(operands.cast_columns, _IS_NUMBER_TEXT)):
        cause = f'the cast of `_id` would treat the text "{text}" like the numeric `_id`s'
        raise AmbiguousId("query", "SQL", cause, f"Remove the cast. {_QUOTING_HINT}")
    for (columns, constants), name in operands.lists.items():
        test = _match_test(engine, constants)
        engine.execute(f"CREATE TEMP MACRO {name}(_id) AS CASE WHEN _id IS NOT NULL THEN {test} END")
        text = find_id(columns, _text_test(constants.quoted_numbers)) if constants.quoted_numbers else None
        if text and find_id(columns, _number_test(engine, constants.quoted_numbers)):
            cause = f"the numbers in quotes match both numeric `_id`s and text `_id`s, such as '{text}'"
            raise AmbiguousId("query", "SQL", cause, _QUOTING_HINT)
        text = find_id(columns, _text_test(constants.numbers)) if constants.numbers else None
        if text and not find_id(columns, _number_test(engine, [text])):
            warn(f"""The `_id` "{text}" is text, so the number {text} does not match it. Write '{text}'.""")


def _match_test(engine: duck.Connection, constants: IdConstants) -> str:
    numbers = _number_test(engine, [*constants.numbers, *constants.quoted_numbers])
    return f"{_text_test([*constants.texts, *constants.quoted_numbers])} OR {numbers}"


def _text_test(texts: Sequence[str]) -> str:
    return f"_id IN ({', '.join(map(quote_literal, texts))})" if texts else "false"


def _number_test(engine: duck.Connection, numbers: Sequence[str]) -> str:
    """Return a condition for the numeric `_id`s with one of these values."""
    if not numbers:
        return "false"
    rows = engine.execute("SELECT tiering_number_key(n) FROM unnest(?::VARCHAR[]) AS t (n)", [numbers]).fetchall()
    keys = ", ".join(quote_literal(key) for (key,) in rows)
    return f"CASE WHEN {_IS_NUMBER} THEN tiering_id_key(_id) IN ({keys}) ELSE false END"
