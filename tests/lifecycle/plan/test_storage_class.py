"""Choosing the next storage class and its due date."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiering.lifecycle.plan import storage_class as storage
from tiering.model import Span, StorageClass, Tier
from tiering.policy.spans import add_span, subtract_span

IA = StorageClass.STANDARD_IA
IR = StorageClass.GLACIER_IR
DEEP = StorageClass.DEEP_ARCHIVE
LADDER = ((IA, Span(months=1)), (IR, Span(months=6)), (DEEP, Span(months=24)))
END = datetime(2024, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    ("age", "current", "expected"),
    [
        (timedelta(0), StorageClass.STANDARD, (IA, datetime(2024, 2, 1, tzinfo=UTC))),
        (timedelta(days=30), StorageClass.STANDARD, (IA, datetime(2024, 2, 1, tzinfo=UTC))),
        (timedelta(days=31), StorageClass.STANDARD, (IA, datetime(2024, 2, 1, tzinfo=UTC))),
        (timedelta(days=31), IA, (IR, datetime(2024, 7, 1, tzinfo=UTC))),
        (timedelta(days=400), StorageClass.STANDARD, (IR, datetime(2024, 7, 1, tzinfo=UTC))),
        (timedelta(days=800), StorageClass.STANDARD, (DEEP, datetime(2026, 1, 1, tzinfo=UTC))),
        (timedelta(days=800), DEEP, None),
    ],
)
def test_coldest_due_class_is_chosen_or_else_the_next(
    age: timedelta, current: StorageClass, expected: tuple[StorageClass, datetime] | None
) -> None:
    assert storage.next_class(LADDER, current, END, END + age) == expected


def test_nothing_is_due_without_a_reference_clock() -> None:
    assert storage.next_class(LADDER, StorageClass.STANDARD, END, None) == (IA, datetime(2024, 2, 1, tzinfo=UTC))


def test_nothing_moves_without_storage_classes() -> None:
    assert storage.next_class((), StorageClass.STANDARD, END, END + timedelta(days=9999)) is None


INSTANTS = st.datetimes(datetime(1990, 1, 1), datetime(2060, 1, 1), timezones=st.just(UTC))
MONTHS = st.lists(st.integers(1, 120), min_size=3, max_size=3, unique=True).map(sorted)


@given(end=INSTANTS, reference=INSTANTS, months=MONTHS, current=st.sampled_from(StorageClass))
def test_class_change_is_never_to_a_warmer_class_early_or_repeated(
    end: datetime, reference: datetime, months: list[int], current: StorageClass
) -> None:
    ladder = tuple(zip((IA, IR, DEEP), (Span(months=m) for m in months), strict=True))
    found = storage.next_class(ladder, current, end, reference)
    if found is None:
        assert current is DEEP
        return
    name, at = found
    span = dict(ladder)[name]
    assert storage.CLASS_RANKS[name] > storage.CLASS_RANKS[current]
    assert at >= add_span(end, span)
    is_due = end <= subtract_span(reference, span)
    assert (at <= reference) == is_due
    if is_due:
        again = storage.next_class(ladder, name, end, reference)
        assert again is None or again[1] > reference


@pytest.mark.parametrize(
    ("name", "known", "tier"),
    [
        ("STANDARD", StorageClass.STANDARD, Tier.HOT),
        ("STANDARD_IA", IA, Tier.WARM),
        ("ONEZONE_IA", IA, Tier.WARM),
        ("GLACIER_IR", IR, Tier.COLD),
        ("GLACIER", DEEP, Tier.COLD),
        ("DEEP_ARCHIVE", DEEP, Tier.COLD),
        ("INTELLIGENT_TIERING", StorageClass.STANDARD, Tier.HOT),
    ],
)
def test_every_class_has_a_tier(name: str, known: StorageClass, tier: Tier) -> None:
    assert storage.nearest_class(name) is known
    assert storage.tier_of(known) is tier


def test_restore_has_an_expected_completion_time() -> None:
    assert storage.restore_ready_at(END, "Standard") == END + timedelta(hours=12)
    assert storage.restore_ready_at(END, "Bulk") == END + timedelta(hours=48)
