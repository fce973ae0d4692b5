"""The list of errors by design agrees with cases.py, and each of its entries is provoked by a test."""

import re
from pathlib import Path

import pytest

from tests.suites.twin import operations as op
from tests.suites.twin.cases import CASES, Attempt, find_case
from tests.suites.twin.run import open_pair
from tests.suites.twin.world import open_world
from tiering.process.manual import find_section

ROOT = Path(__file__).parents[3]
COLD = 0
WARM = 1
HOT = 3
ALL = tuple(op.SLOTS)


def test_the_manual_lists_exactly_the_cases_that_the_twin_accepts():
    page = (ROOT / "docs/reference/limits.md").read_text(encoding="utf-8")
    listed = re.findall(r"^\| `([a-z-]+)` \|", find_section(page, "errors-by-design"), re.MULTILINE)
    assert sorted(listed) == sorted(CASES)


def test_an_error_is_by_design_only_where_its_condition_holds():
    error = "NotFound: read x: a unit of the range is in the lake"
    setup = op.Collection(1)
    assert find_case(Attempt(setup, "read rows, tier warm", frozenset({"cold"}), True, False), error) == "tier-is-cold"
    assert find_case(Attempt(setup, "read rows, tier warm", frozenset({"warm"}), False, False), error) is None
    assert find_case(Attempt(setup, "read rows", frozenset({"cold"}), True, False), error) is None


def write(way, day, *, is_partial=False):
    return lambda seed: [op.Write(way, day, ALL, seed, is_partial)]


def read(reader, day):
    return lambda seed: [op.Read(reader, day, day, seed)]


IN_TABLES = {
    "tier-is-cold": read("read rows", COLD),
    "view-reaches-cold": read("live", COLD),
    "read-beyond-python": read("read rows", HOT),
    "read-beyond-arrow": read("read arrow", HOT),
    "export-bytes": read("export", HOT),
    "duplicate-key": write("insert", HOT),
    "archival-too-young": write("archival", op.YOUNG_DAY),
    "write-partial": write("real_time", WARM, is_partial=True),
    "late-unreadable": write("do nothing", COLD),
    "late-statement": write("upsert by expression", WARM),
    "late-delete": lambda seed: [op.Write("upsert", WARM, ALL, seed), op.Write("remove", WARM, ALL, seed)],
}
IN_DOCUMENTS = {"archival-documents": write("archival", COLD)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "provoking"),
    [
        (op.Table(1, "text", ("numeric", "bytea", "date", "timestamp"), is_extreme=True), IN_TABLES),
        (op.Collection(1), IN_DOCUMENTS),
    ],
)
def test_the_twin_provokes_each_of_its_cases(setup, provoking, servers):
    assert IN_TABLES.keys() | IN_DOCUMENTS.keys() == CASES.keys()
    with open_world(servers, setup.databases) as world:
        pair = open_pair(world, setup, print)
        for day in (COLD, WARM, HOT, op.YOUNG_DAY):
            pair.step(op.Write("upsert", day, ALL, seed=1))
        pair.step(op.Move("hot-to-warm", WARM))
        pair.step(op.Move("warm-to-cold", COLD))
        for case, operations in provoking.items():
            for operation in (operation for seed in range(60) for operation in operations(seed)):
                pair.step(operation)
                if pair.counts[f"by design: {case}"]:
                    break
            assert pair.counts[f"by design: {case}"], case
