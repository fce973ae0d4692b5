"""The parser of the wire protocol, and what is concluded from commands that the server could read differently."""

from __future__ import annotations

import bson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.seeds import choose_seed
from tests.tradingagents.gateway.fuzz import CATALOG, fuzz
from tiering.tradingagents.gateway.plan import wire
from tiering.tradingagents.gateway.plan.commands import reach_of
from tiering.tradingagents.gateway.plan.filters import EVERYTHING
from tiering.tradingagents.gateway.stores import codec

NAMES = st.text("ab$.业", max_size=4)
INT32 = st.integers(-(2**31), 2**31 - 1)
DOCUMENTS = st.dictionaries(NAMES, INT32 | st.binary(max_size=8), max_size=3).map(bson.encode)
SEQUENCES = st.dictionaries(NAMES, st.lists(DOCUMENTS, max_size=3).map(b"".join), max_size=2)
FLAGS = st.sampled_from([0, wire.MORE_TO_COME, 1 << 16])
MESSAGES = st.builds(wire.WireMessage, INT32, INT32, st.just(wire.OP_MSG), FLAGS, st.just(b""), DOCUMENTS, SEQUENCES)


def sized(rest: bytes) -> bytes:
    return (len(rest) + 4).to_bytes(4, "little") + rest


@given(MESSAGES)
def test_a_message_is_read_back_in_any_order_of_sections_and_with_a_checksum(message: wire.WireMessage) -> None:
    data = wire.build(message)
    head = data[:20]
    body = data[20 : 21 + len(message.body)]
    rest = data[21 + len(message.body) :]
    assert wire.parse(data) == wire.parse(head + rest + body) == message
    assert wire.build(wire.parse(sized(data[4:16] + bytes([data[16] | wire.CHECKSUM]) + data[17:] + b"CRC!"))) == data
    for wrong in (data[:-1], data + b"\0", data + body, head + rest, data + b"\2" + message.body):
        with pytest.raises(wire.Malformed):
            wire.parse(sized(wrong[4:]))


def test_damaged_messages_are_refused_or_analysed() -> None:
    counts = fuzz(3000, choose_seed())
    assert min(counts["refused"], counts["analysed"]) > 500


def test_an_ambiguous_command_is_assumed_to_read_every_document() -> None:
    def reach(*parts: dict[str, object], **sequences: bytes) -> object:
        body = sized(b"".join(bson.encode(part)[4:-1] for part in (*parts, {"$db": "d"})) + b"\0")
        return reach_of(codec.command_of(wire.WireMessage(0, 0, wire.OP_MSG, 0, b"", body, sequences)), CATALOG)

    hot = {"find": "c", "filter": {"t": "2024"}}
    assert reach(hot) == reach({"insert": "other"}, documents=b"junk") == {}
    assert reach({"find": "c", "filter": {}}, hot) == {"d.c": EVERYTHING}
    assert reach({"insert": "c", "documents": []}, documents=b"") == {"d.c": EVERYTHING}
    assert reach({"insert": "c"}, documents=b"junk") == {"d.c": EVERYTHING}
    assert reach({"aggregate": "other", "pipeline": [{"$newStage": {}}]}) == {"d.c": EVERYTHING}
    assert reach({"find": bson.Binary(bytes(16), 4)}) == {"d.c": EVERYTHING}
