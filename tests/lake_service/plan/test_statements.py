"""The parsers of messages and statements, and the encoder of rows."""

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.lake_service.fuzz import DECLARE, PROBE, bind, fuzz
from tests.support.seeds import choose_seed
from tiering.lake_service.plan import scram, wire
from tiering.lake_service.plan.rows import encode_rows, joined_bytes
from tiering.lake_service.plan.statements import parse_statement

TEXTS = st.lists(st.sampled_from([*"'\\\"()E业\n", "$1", "$0$", " AND ", " = ", "f1", "files"]), max_size=6).map(
    "".join
)
HINTS = st.lists(st.tuples(st.integers(1, 99), TEXTS | st.integers() | st.none(), st.booleans()), max_size=3)
UNCHECKED = [" LIMIT 1::bigint", " ORDER BY (f1)", " FOR UPDATE", " OR ((f1 = 1))", "; CLOSE c1"]
UNCHECKED += [
    f" AND (({test}))"
    for test in ("f1 = 1", "f1 > 1", "f1 = f2", "f1 = ANY ($1)", "(f1 = 1) OR (true)", "f1 = $9", "f1 = 'a")
]


def deparse(hints):
    """Write hints as postgres_fdw does. NULL is the second parameter."""
    text = PROBE
    for field, value, is_flipped in hints:
        constant = "$2::integer"
        if isinstance(value, str):
            constant = "E" * ("\\" in value) + "'" + value.replace("'", "''").replace("\\", "\\\\") + "'::text"
        elif value is not None:
            constant = f"({value})" if value < 0 else f"{value}::bigint"
        text += f" AND (({constant} = f{field}))" if is_flipped else f" AND ((f{field} = {constant}))"
    return text


@given(HINTS, st.sampled_from(["f1 = f2", "f1 = ALL ($1::text[])", "(f1 = 1) OR (f1 = 2)", "f1 = 'a'::bpchar"]))
def test_a_probe_gives_its_hints_and_ignores_other_conditions(hints, other):
    declaration = parse_statement(f"{deparse(hints)} AND (({other})) ORDER BY f2 DESC NULLS FIRST", ["a role 1", None])
    assert (declaration.role, declaration.scan) == ("a role", None)
    expected = [(field, () if value is None else (str(value),)) for field, value, _ in hints]
    assert [(hint.field_id, hint.texts) for hint in declaration.probe.hints] == expected


def test_the_read_only_mode_of_later_versions_changes_nothing():
    assert parse_statement("SAVEPOINT s2; SET TRANSACTION READ ONLY") == parse_statement("SAVEPOINT s2")
    assert parse_statement("SET TRANSACTION READ ONLY; COMMIT TRANSACTION") == parse_statement("COMMIT TRANSACTION")
    assert parse_statement("SET TRANSACTION READ ONLY") == parse_statement("DEALLOCATE ALL")


@given(st.dictionaries(st.integers(-30, 120), st.integers(1, 30), max_size=4), st.sampled_from(UNCHECKED))
def test_a_scan_is_read_back_and_refused_with_anything_more(lengths, rest):
    file_list = "\n".join(f"{begin} {begin + length} s3://a b/{begin}" for begin, length in lengths.items())
    parameters = wire.read_bind(bind(file_list, None))
    scan = parse_statement(DECLARE, parameters).scan
    overlapping = [begin for begin, length in lengths.items() if {*range(begin, begin + length)} & {*range(-10, 100)}]
    assert [file.location for file in scan.files] == [f"s3://a b/{begin}" for begin in overlapping]
    with pytest.raises(wire.Refusal):
        parse_statement(DECLARE + rest, parameters)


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
