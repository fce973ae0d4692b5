"""The parsers of messages and statements, and the encoder of rows."""

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.lake_service.fuzz import DECLARE, bind, fuzz
from tests.support.seeds import choose_seed
from tiering.lake_service.plan import scram, wire
from tiering.lake_service.plan.rows import encode_rows, joined_bytes
from tiering.lake_service.plan.statements import parse_statement

TEXTS = st.lists(st.sampled_from([*"'\\\"()E业\n", "$1", "$0$", " AND ", " = ", "f1", "files"]), max_size=6).map(
    "".join
)
HINTS = st.lists(st.tuples(st.integers(1, 99), TEXTS | st.integers() | st.none(), st.booleans()), max_size=3)
UNCHECKED = [" LIMIT 1::bigint", " ORDER BY (hf1)", " FOR UPDATE", " OR ((hf1 = 1))", "; CLOSE c1"]
UNCHECKED += [
    f" AND (({test}))"
    for test in ("f1 = 1", "hf1 > 1", "hf1 = hf2", "hf1 = ANY ($1)", "(hf1 = 1) OR (true)", "hf1 = $9", "hf1 = 'a")
]


def deparse(hints):
    """Write hints as postgres_fdw does. NULL is the second parameter."""
    text = DECLARE
    for field, value, is_flipped in hints:
        constant = "$2::integer"
        if isinstance(value, str):
            constant = "E" * ("\\" in value) + "'" + value.replace("'", "''").replace("\\", "\\\\") + "'::text"
        elif value is not None:
            constant = f"({value})" if value < 0 else f"{value}::bigint"
        text += f" AND (({constant} = hf{field}))" if is_flipped else f" AND ((hf{field} = {constant}))"
    return text


@given(HINTS, st.dictionaries(st.integers(-30, 120), st.integers(1, 30), max_size=4), st.sampled_from(UNCHECKED))
def test_a_scan_is_read_back_and_refused_with_anything_more(hints, lengths, rest):
    file_list = "\n".join(f"{begin} {begin + length} s3://a b/{begin}" for begin, length in lengths.items())
    parameters = wire.read_bind(bind(file_list, None))
    scan = parse_statement(deparse(hints), parameters).scan
    assert scan.hints == tuple((field, None if value is None else str(value)) for field, value, _ in hints)
    overlapping = [begin for begin, length in lengths.items() if {*range(begin, begin + length)} & {*range(-10, 100)}]
    assert [file.location for file in scan.files] == [f"s3://a b/{begin}" for begin in overlapping]
    with pytest.raises(wire.Refusal):
        parse_statement(deparse(hints) + rest, parameters)


@pytest.mark.parametrize("file_list", [None, "0 1", "0 1 a\n\n1 2 b", "0 1 a\n0 1 a", "0 999999999999 a"])
def test_a_malformed_list_is_not_taken_for_a_shorter_one(file_list):
    with pytest.raises(wire.Refusal):
        parse_statement(DECLARE, [file_list])


@given(st.lists(st.tuples(TEXTS | st.none(), TEXTS | st.none()), min_size=1, max_size=5), st.integers(0, 1))
def test_encoded_rows_are_read_back(rows, skipped):
    batch = pa.record_batch([pa.array(column, pa.string()) for column in zip(*rows, strict=True)], ["a", "b"])
    messages = wire.MessageReader(bytes(joined_bytes(encode_rows(batch)[skipped:])) + b"C")
    for row in rows[skipped:]:
        assert messages.take(1) == b"D"
        fields = wire.MessageReader(messages.take(messages.integer(4) - 4))
        assert tuple(fields.value() for _ in range(fields.integer(2))) == row
    assert messages.take(1) == b"C"


@pytest.mark.parametrize(("mechanism", "header"), [(scram.MECHANISM, "y,,"), (scram.BOUND_MECHANISM, "n,,")])
def test_a_downgrade_of_channel_binding_is_refused(mechanism, header):
    with pytest.raises(wire.Refusal):
        scram.ScramExchange(mechanism, f"{header}n=,r=a", b"hash", bytes(32))


def test_damaged_input_is_refused_or_parsed():
    counts = fuzz(3000, choose_seed())
    assert min(counts["refused"], counts["accepted"]) > 300
