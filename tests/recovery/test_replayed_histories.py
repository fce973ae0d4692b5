"""The shortest history for each branch of the planner gives the same result on real servers as in the model.

`python -m tests.recovery.ranges --write` writes the histories to ranges/shortest.txt.
"""

import pytest

from tests.corrections.notes import COLD, TODAY, unit_of
from tests.recovery.ranges.explore import read_shortest
from tests.recovery.ranges.replay import person, replay_case

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("case", read_shortest(), ids=str)
def test_real_servers_agree_with_the_model(case, request, stack, tmp_path):
    replay = replay_case(case, request, stack, tmp_path)

    done = replay.site.tiering("reconcile", "--at", TODAY, "--json")

    named_ranges = {loss["unit"] for loss in done.json["losses"]}
    if case.outcome.is_reported or case.outcome.difference:
        assert (done.code, named_ranges) == (3, {unit_of(replay.dataset, COLD)}), done.out
    else:
        assert (done.code, named_ranges) == (0, set()), done.out
        rows = {name: note for (name, age), note in replay.site.rows(replay.dataset) if age == COLD}
        assert rows == {person(key): str(value) for key, value in case.outcome.rows.items()}
