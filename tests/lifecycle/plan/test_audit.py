"""Recomputing the audit chain detects and locates each kind of tampering."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from tiering.lifecycle.plan.audit import ChainAnchor, ChainLink, find_breaks, next_link_hash, parse_anchor_key


def chain(*contents: str) -> list[ChainLink]:
    made: list[ChainLink] = []
    for position, content in enumerate(contents, start=1):
        digest = next_link_hash(made[-1].digest if made else b"", content)
        made.append(ChainLink(position, 100 + position, content, digest))
    return made


def test_intact_chain_has_no_breaks() -> None:
    links = chain("a", "b", "c")
    anchors = [ChainAnchor(2, links[1].digest.hex()), ChainAnchor(3, links[2].digest.hex())]
    assert list(find_breaks(links, anchors)) == []
    assert list(find_breaks([], [])) == []


@given(st.lists(st.text(), min_size=1, max_size=20), st.data())
def test_changed_row_is_reported_first(contents: list[str], data: st.DataObject) -> None:
    links = chain(*contents)
    at = data.draw(st.integers(0, len(links) - 1))
    links[at] = replace(links[at], content=contents[at] + "!")
    assert next(find_breaks(links, [])).subject == f"audit row {101 + at}"


@given(st.lists(st.text(), min_size=2, max_size=20, unique=True), st.data())
def test_swapped_rows_are_detected(contents: list[str], data: st.DataObject) -> None:
    links = chain(*contents)
    at = data.draw(st.integers(0, len(links) - 2))
    one = links[at]
    two = links[at + 1]
    links[at], links[at + 1] = replace(one, content=two.content), replace(two, content=one.content)
    assert next(find_breaks(links, [])).subject == f"audit row {101 + at}"


def test_deleted_rows_and_links_are_detected() -> None:
    links = chain("a", "b", "c", "d")
    gone = [links[0], replace(links[1], content=None), *links[2:]]
    assert [b.subject for b in find_breaks(gone, [])] == ["audit row 102"]
    assert next(find_breaks([links[0], links[3]], [])).subject == "audit link 2"
    unlinked = [*links, ChainLink(None, 900, "x")]
    assert [b.subject for b in find_breaks(unlinked, [])] == ["audit row 900"]


def test_only_anchors_detect_a_truncated_or_recomputed_chain() -> None:
    links = chain("a", "b", "c")
    noted = [ChainAnchor(3, links[2].digest.hex())]
    assert list(find_breaks(links[:2], [])) == []
    assert [b.subject for b in find_breaks(links[:2], noted)] == ["audit link 3"]
    assert [b.subject for b in find_breaks(chain("a", "B", "c"), noted)] == ["audit row 103"]


def test_anchor_round_trips_through_its_key() -> None:
    anchor = ChainAnchor(7, "ab" * 32)
    assert parse_anchor_key(anchor.key) == anchor
    assert parse_anchor_key("audit/head/readme.txt") is None
