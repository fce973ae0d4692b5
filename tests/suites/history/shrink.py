"""Shorten a failing history by removing operations for as long as it fails in the same way."""

from __future__ import annotations

from tests.suites.history.flow_calls import with_flow
from tests.suites.history.operations import DATASETS, Kill


def shrink(operations, failing_part):
    """Return operations from which no single one can be removed.

    `failing_part(operations)` runs them and returns those up to the failure, or None if they do not fail.
    """
    for simplify in _simplifications(operations):
        if (simpler := simplify(operations)) != operations:
            operations = failing_part(simpler) or operations
    size = max(1, len(operations) // 4)
    while True:
        shorter = _remove_runs(operations, size, failing_part)
        if size == 1 and shorter == operations:
            return operations
        operations = shorter
        size = max(1, size // 2)


def _remove_runs(operations, size, failing_part):
    """Try to remove each run of `size` operations, from the end."""
    end = len(operations) - 1  # the last one shows the failure
    while end > 0:
        begin = max(0, end - size)
        operations = failing_part(operations[:begin] + operations[end:]) or operations
        end = min(begin, len(operations) - 1)
    return operations


def _simplifications(operations):
    """Yield changes that affect many operations at once. A run takes seconds, so these are tried first."""
    yield lambda all_: tuple(one.operation if isinstance(one, Kill) else one for one in all_)
    yield lambda all_: tuple(with_flow(one, by_flow=False) for one in all_)
    for dataset in DATASETS:
        yield _without(lambda one, dataset=dataset: getattr(one, "dataset", None) == dataset)
    for kind in dict.fromkeys(map(type, operations[:-1])):
        yield _without(lambda one, kind=kind: type(one) is kind)
    for day in dict.fromkeys(one.day for one in operations if hasattr(one, "day")):
        yield _without(lambda one, day=day: getattr(one, "day", "") == day)


def _without(is_removed):
    return lambda all_: (*(one for one in all_[:-1] if not is_removed(one)), all_[-1])
