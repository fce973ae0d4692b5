"""Selected keys belong to exactly one unit, and a tenant's rows are due only when there is no doubt."""

from datetime import timedelta

import pytest

from tests.support.builders import NOW, dataset, residence, unit
from tiering.corrections.plan import group_by_unit, span_of, undated_unit
from tiering.corrections.tenants import plan as tenants
from tiering.model import Span, TenantRetention

TICK = timedelta(microseconds=1)
FIRST = unit("2024-01-05")
SECOND = unit("2024-01-06")
UNDATED = undated_unit(FIRST.dataset)
ANN = tenants.hash_tenant("ann")


@pytest.mark.parametrize("known_units", [[], [FIRST], [FIRST, SECOND]])
def test_a_key_at_a_bound_belongs_to_the_later_unit(known_units):
    keys = [(b"a", FIRST.begin), (b"b", FIRST.end - TICK), (b"c", FIRST.end), (b"d", None)]
    assert group_by_unit(dataset(), known_units, keys) == {FIRST: {b"a", b"b"}, SECOND: {b"c"}, UNDATED: {b"d"}}


def test_a_span_covers_all_of_its_units():
    assert span_of([SECOND, FIRST]) == (FIRST.begin, SECOND.end)
    assert span_of([FIRST, UNDATED]) is None


def cutoffs(*plans, keep=()):
    shared = dataset(tenant_retention=TenantRetention("tenant", keep))
    return tenants.find_cutoffs(shared, [("ann", plan) for plan in plans], NOW)


def test_a_tenant_is_due_after_the_longest_of_its_retentions():
    found = cutoffs("1d", "30d", "2d")
    end = NOW - timedelta(days=30)
    assert found.select_due([ANN, "unlisted"], end) == [ANN]
    assert found.select_due([ANN], end + TICK) == []


@pytest.mark.parametrize("plan", [None, "0d", "soon", "99y"])
def test_a_doubtful_or_longer_retention_deletes_nothing(plan):
    assert not cutoffs(plan).ends
    assert not cutoffs("1d", plan, "1d").ends


def test_an_unknown_plan_is_not_read_as_a_retention():
    assert not cutoffs("1d", keep=(("free", Span(days=1)),)).ends


@pytest.mark.parametrize(
    "obstacle",
    [{"hold": "a case"}, {"is_kept": True}, {"quarantine": "bad"}, {"backed_up_at": None}, {"written_at": NOW + TICK}],
)
def test_what_keeps_a_unit_keeps_its_tenants(obstacle):
    careful = dataset(wait_for_backup=True)
    backed_up = {"written_at": NOW, "backed_up_at": NOW}
    assert not tenants.explain_wait(careful, residence(**backed_up))
    assert tenants.explain_wait(careful, residence(**backed_up | obstacle))


@pytest.mark.parametrize(("sudden_count", "is_unusual"), [(10, False), (11, True)])
def test_more_than_a_tenth_of_the_counted_rows_is_unusual(sudden_count, is_unusual):
    due_units = [tenants.DueUnit(day, 100, 50, sudden_count) for day in (FIRST, SECOND)]
    assert bool(tenants.explain_unusual(due_units, [residence(FIRST)])) == is_unusual
