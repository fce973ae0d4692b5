"""The heartbeat chain: validation, the common beat of all stores, and resuming after a pause."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiering.backup.plan.heartbeat import common_beat, first_beat, next_beat, plan_resume, validate_chain
from tiering.model.recovery import Beat

START = datetime(2026, 11, 23, 8, 0, tzinfo=UTC)


def chain_of(count: int, name: str = "c0ffee") -> list[Beat]:
    beats = [first_beat(name, START)]
    for second in range(1, count):
        beats.append(next_beat(beats[-1], START + timedelta(seconds=second)))
    return beats


def test_unbroken_chain_is_valid_and_reports_its_end() -> None:
    verdict = validate_chain("postgresql", chain_of(100))
    assert (verdict.problem, verdict.last) == ("", chain_of(100)[-1])


def test_chain_with_a_pruned_start_is_valid() -> None:
    assert validate_chain("postgresql", chain_of(100)[40:]).problem == ""


def test_beat_time_never_decreases() -> None:
    first = first_beat("c", START)
    assert next_beat(first, START - timedelta(days=42)).at == START


@given(st.integers(1, 58), st.sampled_from(["missing", "time", "digest", "twice", "seq"]))
def test_every_change_inside_a_chain_is_detected(place: int, change: str) -> None:
    beats = chain_of(60)
    broken = {
        "missing": lambda b: [],
        "time": lambda b: [replace(b, at=b.at + timedelta(milliseconds=1))],
        "digest": lambda b: [replace(b, digest="00" + b.digest[2:] if b.digest[:2] != "00" else "11" + b.digest[2:])],
        "twice": lambda b: [b, b],
        "seq": lambda b: [replace(b, seq=b.seq + 1000)],
    }[change]
    assert validate_chain("x", beats[:place] + broken(beats[place]) + beats[place + 1 :]).problem


@pytest.mark.parametrize("beats", [[], [replace(chain_of(1)[0], digest="0" * 64)]])
def test_empty_chain_and_wrong_first_beat_are_invalid(beats: list[Beat]) -> None:
    assert validate_chain("x", beats).problem


def test_common_beat_is_the_newest_in_all_stores() -> None:
    beats = chain_of(60)
    assert common_beat({"a": beats, "b": beats[10:50], "c": beats[:55]}) == (beats[49], "")


def test_stores_of_two_histories_have_no_common_beat() -> None:
    beats = chain_of(60)
    other = [replace(beat, digest="ab" * 32) for beat in beats]
    assert common_beat({"a": beats, "b": other})[0] is None
    assert common_beat({"a": beats, "b": chain_of(9, "other")}) == (None, "a and b share no heartbeat")
    assert common_beat({"a": beats, "b": []})[0] is None


@given(st.integers(1, 30), st.integers(0, 30))
def test_service_catches_all_stores_up_before_it_resumes(has: int, behind: int) -> None:
    beats = chain_of(has + behind)
    newest, missing, problem = plan_resume({"a": beats, "b": beats[:has]})
    assert (newest, problem, missing) == (beats[-1], "", {"a": [], "b": beats[has:]})


def test_service_does_not_resume_from_conflicting_or_empty_stores() -> None:
    beats = chain_of(5)
    assert plan_resume({"a": beats, "b": [*beats[:4], replace(beats[4], digest="ab" * 32)]})[2]
    assert plan_resume({"a": [], "b": []}) == (None, {"a": [], "b": []}, "")


def test_a_chain_that_a_failover_has_replaced_is_not_continued() -> None:
    """The old primary's service has gone on writing to MongoDB, whose driver found the new primary."""
    old = chain_of(30)
    new = first_beat("region-2", old[10].at)
    newest, missing, disagreement = plan_resume(
        {"postgresql": [*old[:10], new], "mongodb": [*old[:10], new, *old[11:]]}
    )
    assert (newest, missing, disagreement) == (new, {"postgresql": [], "mongodb": []}, "")

    recovered = first_beat("c0ffee2", old[20].at)
    assert plan_resume({"postgresql": [new, recovered], "mongodb": [new]})[0] == recovered
