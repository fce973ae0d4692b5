"""The key kinds match the specification."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiering.access.plan import keys
from tiering.access.plan.keys import KINDS, Kind, market_of, parse_key
from tiering.errors import PermanentError
from tiering.model.hash_slots import slot_of

DOCUMENT = {
    "quote:{symbol}:{market}": 60,
    "price:{symbol}:latest": 300,
    "volume:{symbol}:spike": 600,
    "ohlcv:{symbol}:{date}": 86400,
    "tech:{symbol}:{indicator}": 3600,
    "summary:{market}:{timeframe}": 1800,
    "analysis:{symbol}:{session_id}": 7200,
    "sentiment:{symbol}:{timeframe}": 1800,
    "news:{symbol}:{date}": 3600,
    "session:{user_id}": 86400,
    "watchlist:{user_id}": 3600,
    "prefs:{user_id}": 86400,
}


def test_every_specified_kind_exists() -> None:
    known = {kind.pattern: kind.seconds for kind in KINDS}
    assert {pattern: known.get(pattern) for pattern in DOCUMENT} == DOCUMENT
    assert [kind.seconds for kind in (keys.LATEST, keys.SIGNALS, keys.INFERENCE)] == [3600, 14400, 1800]
    assert len({kind.name for kind in KINDS}) == len(KINDS)


def test_per_user_keys_are_never_served_stale() -> None:
    assert not any(kind.stale_seconds for kind in KINDS if "user_id" in kind.parts or kind is keys.ROW)


def test_keys_match_the_specified_patterns() -> None:
    assert str(keys.QUOTE.key("600519", "CN")) == "quote:600519:CN"
    assert str(keys.PRICE.key("AAPL")) == "price:AAPL:latest"
    assert keys.QUOTE.key("600519", "CN") is keys.QUOTE.key("600519", "CN")
    assert str(keys.SESSION.key("u-4711")) == "session:{007}:u-4711"
    assert keys.QUOTE.key("600519", "CN").part("market") == "CN"
    assert keys.PRICE.key("AAPL").part("market") == ""


@pytest.mark.parametrize("parts", [(), ("a",), ("a", "b", "c"), ("a", ""), ("", "b")])
def test_wrong_parts_are_rejected(parts: tuple[str, ...]) -> None:
    with pytest.raises(PermanentError, match="needs symbol, market"):
        keys.QUOTE.key(*parts)


@given(st.sampled_from([keys.QUOTE, keys.ANALYSIS, keys.ROW]), *[st.text(min_size=1) for _ in range(4)])
def test_parts_cannot_cause_collisions_or_inject_a_hash_tag(kind: Kind, a: str, b: str, c: str, d: str) -> None:
    one = kind.key(a, b)
    other = kind.key(c, d)
    assert (one.text == other.text) == ((a, b) == (c, d))
    assert "{" not in one.text
    assert one.text.count(":") == kind.pattern.count(":")


@given(st.text(min_size=1), st.text(min_size=1))
def test_keys_of_a_user_share_one_slot(one: str, other: str) -> None:
    kinds = [kind for kind in KINDS if "user_id" in kind.parts]
    assert len({slot_of(kind.key(one).text) for kind in kinds}) == 1
    for kind in kinds:
        text = kind.key(one).text
        assert (text == kind.key(other).text) == (one == other)
        assert (text.count("{"), text.count(":")) == (1, 2)


@given(st.sampled_from(KINDS), st.text("aB0%:{}| .中", min_size=1), st.text(min_size=1).filter(str.isprintable))
def test_key_is_parsed_from_its_text(kind: Kind, a: str, b: str) -> None:
    key = kind.key(*(a, b)[: len(kind.parts)])
    assert parse_key(key.text) == key


@pytest.mark.parametrize("text", ["", "quote", "quote:600519", "quote:600519:", "price:600519:newest", "tiering:x:y"])
def test_unknown_key_parses_to_none(text: str) -> None:
    assert parse_key(text) is None


@pytest.mark.parametrize(
    ("symbol", "market"),
    [("600519", "CN"), ("600519.SH", "CN"), ("430047.BJ", "CN"), ("00700", "HK"), ("AAPL", "US"), ("BRK.B", "US")],
)
def test_market_is_derived_from_the_symbol(symbol: str, market: str) -> None:
    assert market_of(keys.PRICE.key(symbol)) == market
    assert market_of(keys.QUOTE.key(symbol, "HK")) == "HK"
    assert market_of(keys.PREFS.key("u-1")) == ""
