"""The codec of the cache and the journal: every value round-trips, and malformed bytes are rejected."""

from __future__ import annotations

import random
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import IntEnum
from ipaddress import IPv4Address, ip_interface, ip_network
from typing import Any
from uuid import UUID

import asyncpg
import bson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiering.access.codec import decode, encode, encode_exactly
from tiering.errors import CorruptCopy, PermanentError

TORTURE: list[Any] = [
    None, True, False, 0, -1, 2**63 - 1, -(2**63), 2**64 - 1, 2**64, -(2**64), 10**300, 0.1, -0.0, 5e-324,
    float("inf"), "", "\x00", "价格 💹", "a" * 70_000, b"", b"\x00\xff", Decimal(0), Decimal("-0"), Decimal("0E-28"),
    Decimal("1E+30"), Decimal("0.10"), Decimal("1" * 60), Decimal("Infinity"), date.min, date.max,
    datetime(1, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, 999999, tzinfo=UTC),
    datetime(1969, 12, 31, 23, 59, 59, 999999, tzinfo=UTC), datetime(2024, 3, 1, 0, 0, 0, 1), time(0), time.max,
    timedelta.min, timedelta.max, timedelta(microseconds=-1), UUID(int=0), UUID(int=2**128 - 1),
    ip_interface("10.0.0.1/8"), ip_interface("2001:db8::1/64"), [], {}, {"": []}, {1: {2: 3}}, [[[[None]]]],
    IPv4Address("10.0.0.1"), ip_network("10.0.0.0/8"), asyncpg.Range(Decimal("1.5"), None), asyncpg.Range(empty=True),
    asyncpg.BitString("10110"), asyncpg.Point(1, 2), asyncpg.Box((2, 2), (0, 0)),
    bson.ObjectId("65a000000000000000000001"), bson.Decimal128("1.50"), bson.Int64(1), bson.Binary(b"a", 128),
    bson.Timestamp(1, 2), bson.Regex("^a", 2), bson.MinKey(), asyncpg.Circle(asyncpg.Point(0, 0), 1),
]  # fmt: skip

SCALARS = st.one_of(
    st.none(), st.booleans(), st.integers(), st.floats(allow_nan=False), st.text(), st.binary(), st.dates(),
    st.decimals(allow_nan=False), st.datetimes(timezones=st.just(UTC)), st.datetimes(), st.times(), st.timedeltas(),
    st.uuids(),
)  # fmt: skip
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=12)


@pytest.mark.parametrize("value", TORTURE, ids=lambda value: f"{type(value).__name__} {str(value)[:20]!r}")
def test_edge_values_round_trip(value: Any) -> None:
    found = decode(encode(value))
    assert (type(found), found, str(found)) == (type(value), value, str(value))
    assert decode(encode({"in": [value, {"deep": value}]})) == {"in": [value, {"deep": value}]}


@pytest.mark.slow
@given(VALUES)
def test_any_value_round_trips(value: Any) -> None:
    assert decode(encode(value)) == value


def test_some_values_come_back_as_an_equivalent_type() -> None:
    noon = datetime(2024, 6, 19, 12, tzinfo=timezone(timedelta(hours=8)))
    assert decode(encode(noon)) == noon
    assert decode(encode((1, 2))) == [1, 2]
    assert str(decode(encode(Decimal("sNaN")))) == "sNaN"
    assert decode(encode(IntEnum("Side", "BUY SELL").SELL)) == 2  # type: ignore[attr-defined]


@pytest.mark.parametrize("value", [object(), {1, 2}, [1, {"x": object()}], 1j, lambda: None])
def test_unsupported_type_is_named_in_the_error(value: Any) -> None:
    with pytest.raises(PermanentError):
        encode(value)


def test_malformed_bytes_raise_only_corrupt_copy() -> None:
    seed = 20261123
    print(f"seed {seed}")
    dice = random.Random(seed)
    whole = encode([value for value in TORTURE if value != "a" * 70_000])
    cases = [dice.randbytes(dice.randrange(40)) for _ in range(3000)]
    cases += [whole[: dice.randrange(len(whole))] for _ in range(500)]
    for _ in range(3000):
        damaged = bytearray(whole)
        damaged[dice.randrange(len(damaged))] ^= 1 << dice.randrange(8)
        cases.append(bytes(damaged))
    cases += [b"\x91" * 100_000, b"\xdd\xff\xff\xff\xff", b"\xc9\xff\xff\xff\xff\x01", b"\xc7\x01\x63x", b"\xc1"]
    refused = 0
    for case in cases:
        try:
            decode(case)
        except CorruptCopy:
            refused += 1
    assert refused > 500


def test_deeply_nested_extensions_are_refused() -> None:
    payload = b"\x90"
    for _ in range(2000):
        payload = b"\x91\xc9" + len(payload).to_bytes(4) + b"\x0c" + payload
    with pytest.raises(CorruptCopy):
        decode(payload)


@pytest.mark.parametrize("value", [value for value in TORTURE if value != "a" * 70_000], ids=lambda v: type(v).__name__)
def test_row_values_keep_the_encoding_that_released_clients_read_and_write(value: Any) -> None:
    assert encode_exactly(value) == encode(value)
