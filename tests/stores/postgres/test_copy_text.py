"""COPY text and asyncpg write the same rows, so `analytical` and `real_time` store the same values."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import StrEnum
from ipaddress import ip_interface, ip_network
from typing import Any
from uuid import UUID

import pytest
from asyncpg import BitString, Range
from hypothesis import given, settings
from hypothesis import strategies as st

from tiering.access.stores.journal_rows import copy_lines
from tiering.access.stores.postgres import AsyncPostgres
from tiering.embedded import Stack
from tiering.errors import PermanentError
from tiering.stores.postgres.copy_text import decode_columns, encode_rows, select_lines


class Side(StrEnum):
    BUY = "buy"


AWKWARD = ["", "\\N", "\\", "\\.", "a\tb\\\nc\r\n", "N", "价格 💹", '{"a"}', "\u2028\x0b\x1c", "'; --", "a" * 70_000]
HONG_KONG = timezone(timedelta(hours=8))
VALUES: dict[str, list[Any]] = {
    "text": [*AWKWARD, Side.BUY],
    "character varying(9)": ["abc", ""],
    "numeric(24,4)": [Decimal("10.5"), Decimal("-0.00005"), Decimal("1E+10"), 7, Decimal("NaN")],
    "bigint": [0, -(2**63), 2**63 - 1, True],
    "double precision": [0.1, -0.0, 5e-324, 1.7e308, math.inf, -math.inf, math.nan, 3],
    "boolean": [True, False],
    "timestamp with time zone": [
        datetime(2026, 3, 1, 9, 30, tzinfo=HONG_KONG), datetime(1, 1, 2, tzinfo=UTC), datetime.max,
        datetime(9999, 12, 31, 23, 59, 59, 999999, tzinfo=UTC),
    ],
    "timestamp without time zone": [datetime(2026, 3, 1, 9, 30, 0, 1)],
    "date": [date(2026, 3, 1), date.max],
    "time without time zone": [time(9, 30, 0, 1)],
    "interval": [timedelta(days=-1, seconds=5, microseconds=7), timedelta(hours=30)],
    "uuid": [UUID(int=5)],
    "inet": [ip_interface("10.0.0.1/8"), ip_interface("2001:db8::1/64")],
    "cidr": [ip_network("10.0.0.0/8"), ip_network("2001:db8::/64")],
    "int4range": [Range(1, 5), Range(None, 5, upper_inc=True), Range(empty=True)],
    "tstzrange": [Range(datetime(2026, 3, 1, 9, 30, tzinfo=HONG_KONG), None, lower_inc=False)],
    "bit varying(12)": [BitString("1010 0000 1"), BitString("")],
    "bytea": [b"", b"\x00\xff\\\n"],
    "jsonb": [{"a": [1, None, "\\\t\n"], "价": 0.5}, [1, 2], '{"as": "text"}', {"at": date(2026, 3, 1)}],
    "text[]": [[], ["a", None, 'b"\\', "NULL", "{,}", "\n\t"], [["a"], ["b"]]],
    "integer[]": [[1, None, 3]],
}  # fmt: skip
"""Values by type. Each type is written to its own column, together with NULL."""


@pytest.fixture(scope="module")
def run(stack: Stack) -> Callable[[Callable[[Any], Awaitable[Any]]], Any]:
    """Run a coroutine with a connection."""

    def call(work: Callable[[Any], Awaitable[Any]]) -> Any:
        async def connected() -> Any:
            database = AsyncPostgres(stack.settings().hot_pg_url, "test")
            try:
                return await database.run(work, 60, "test")
            finally:
                await database.close()

        return asyncio.run(connected())

    return call


def test_copy_text_and_asyncpg_write_the_same_rows(run: Callable[..., Any]) -> None:
    async def work(connection: Any) -> None:
        for place, (pg_type, values) in enumerate(VALUES.items()):
            pair = f"pair{place}"
            await connection.execute(f"CREATE TEMP TABLE {pair} (n int, way text, value {pg_type})")
            statement = f"INSERT INTO {pair} VALUES ($1, 'parameter', $2)"
            await connection.executemany(statement, list(enumerate([*values, None])))
            for rows in (list(enumerate([*values, None])), *([one] for one in enumerate(values))):
                lines = encode_rows([(n, "copy", value) for n, value in rows], ("integer", "text", pg_type))
                await copy_lines(connection, "pg_temp", pair, ("n", "way", "value"), lines)
            differ = await connection.fetch(
                f"""SELECT p.value::text, c.value::text FROM {pair} p JOIN {pair} c USING (n)
                    WHERE p.way = 'parameter' AND c.way = 'copy' AND p.value IS DISTINCT FROM c.value"""
            )
            assert not differ, f"{pg_type}: {differ}"
            assert await connection.fetchval(f"SELECT count(*) FROM {pair} WHERE way = 'copy'") == 2 * len(values) + 1

    run(work)


@pytest.mark.parametrize(
    ("pg_type", "value"),
    [
        ("text", 5), ("text", Decimal(1)), ("timestamp with time zone", "2026-03-01"), ("text[]", "a"),
        ("timestamp without time zone", datetime(2026, 3, 1, tzinfo=UTC)), ("bigint", object()), ("text", "\ud800"),
        ("bigint", 1.5), ("bigint", math.nan), ("integer[]", [1, Decimal("0.5")]), ("integer", "1"),
        ("timestamp(3) with time zone", datetime(2026, 3, 1)), ("jsonb", {"a": math.nan}), ("text", "a\0"),
    ],
)  # fmt: skip
def test_invalid_values_are_rejected_before_copy(pg_type: str, value: object) -> None:
    with pytest.raises(PermanentError):
        encode_rows([(value,)], (pg_type,))


TEXTS = (
    st.none() | st.text(st.characters(codec="utf-8", exclude_characters="\x00"), max_size=8) | st.sampled_from(AWKWARD)
)


@pytest.mark.slow
@given(st.lists(st.tuples(TEXTS, TEXTS), min_size=1, max_size=6), st.data())
@settings(deadline=None)
def test_lines_are_decoded_and_split_between_rows(
    rows: list[tuple[str | None, str | None]], data: st.DataObject
) -> None:
    lines = encode_rows(rows, ("text", "text"))
    assert list(zip(*decode_columns(lines), strict=True)) == rows
    count = data.draw(st.integers(1, len(rows)))
    first = select_lines(lines, range(count))
    rest = select_lines(lines, range(count, len(rows)))
    assert first + rest == lines
    assert first == encode_rows(rows[:count], ("text", "text"))
