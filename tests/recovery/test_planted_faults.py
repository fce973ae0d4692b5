"""With any one of these faults in the planner, the final check alone makes `reconcile` exit with 3."""

from pathlib import Path

import pytest

import tiering
from tests.corrections.notes import COLD, TODAY, unit_of
from tests.recovery.ranges.explore import parse_case
from tests.recovery.ranges.replay import replay_case
from tiering.recovery.plan.outcome import DIFFERS

pytestmark = pytest.mark.slow

PROJECT = Path(tiering.__file__).parents[1]
PLANNER = Path("tiering/recovery/plan/ranges.py")

# The function that is replaced, its faulty version, and a history that reaches it.
FAULTS = {
    "trusts a ledger that is behind": (
        "_choose_target",
        "lambda facts: facts.head",
        "two databases: cold, [backup], delete a; restore ledger",
    ),
    "follows an abandoned history": (
        "_choose_target",
        "lambda facts: facts.history.versions[-1]",
        "one database: cold, [backup], delete a; restore database",
    ),
    "takes an update for a change of storage": (
        "_plan_exact",
        "lambda facts, wanted: RangePlan()",
        "two databases: cold, [backup], update b; restore ledger",
    ),
    "forgets the saved rows": (
        "_add_replay",
        "lambda facts, plan, *_: plan",
        "two databases: warm; lose ledger",
    ),
    "takes one saved move for all": (
        "_replay",
        "lambda *arguments, correct=_replay: replace(correct(*arguments), missing=())",
        "two databases: [backup], warm, sweep, write c, warm; restore ledger",
    ),
    "overlooks a lost untier": (
        "plan_returns",
        "lambda facts, target, plan: plan",
        "two databases: warm, [backup], untier; restore hot",
    ),
    "overlooks a missing file": (
        "_plan_missing_head",
        "lambda facts, head: RangePlan()",
        "one database: cold, sweep, [backup]; restore nothing; lose file 2",
    ),
    "revives an emptied range": (
        "_plan_no_rows",
        "lambda facts, target: RangePlan(Step.TAKE_FILE, facts.unknown_files[0][0])",
        "one database: cold, delete a, delete b; lose database",
    ),
    "overlooks an undone delete": (
        "_add_undone_deletes",
        "lambda facts, target, plan: plan",
        "one database: cold, delete a, undelete; lose database",
    ),
    "calls a loss an expiry": (
        "_plan_missing_head",
        "lambda facts, head: RangePlan(Step.EXPIRE)",
        "documents: cold, sweep, [backup]; restore nothing; lose file 2",
    ),
    "takes an older file for the same documents": (
        "_find_exact_file",
        "lambda facts, wanted: min(facts.files)",
        "documents: cold, sweep, write b, warm, [backup]; restore nothing; lose file 3",
    ),
}


def build_with_fault(directory, name, faulty_function):
    """Make a source tree whose planner has a fault. All other files are links, so the compiled kernels are reused."""
    for parent in reversed(PLANNER.parents):
        (directory / parent).mkdir()
        for path in (PROJECT / parent).iterdir():
            relative = parent / path.name
            if relative not in (PLANNER, *PLANNER.parents) and path.name != "__pycache__":
                (directory / relative).symlink_to(path)
    (directory / PLANNER).write_text(f"{(PROJECT / PLANNER).read_text()}\nassert {name}\n{name} = {faulty_function}\n")
    return directory


@pytest.mark.parametrize("fault", FAULTS)
def test_the_final_check_notices(fault, request, stack, tmp_path, tmp_path_factory):
    name, faulty_function, history = FAULTS[fault]
    replay = replay_case(parse_case(history), request, stack, tmp_path)
    source = build_with_fault(tmp_path_factory.mktemp("faulty") / "source", name, faulty_function)

    done = replay.site.run_build(source, "reconcile", "--at", TODAY.isoformat(), "--json")

    assert done.code == 3, done.out + done.err
    [loss] = done.json["losses"]
    assert (loss["unit"], loss["text"].startswith(DIFFERS)) == (unit_of(replay.dataset, COLD), True), loss
