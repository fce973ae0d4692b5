"""The application corrects a row and adds one just before a change of a move. Every query agrees with the model."""

from itertools import count
from random import Random

import pytest

from tests.suites.history import operations as op
from tests.suites.history.simulator import Simulator, open_world
from tests.support.seeds import choose_seed

pytestmark = pytest.mark.slow

STRIDE = 4
FIRST_DAY = -7


@pytest.mark.parametrize(
    ("world", "dataset"),
    [
        ("two-databases", op.TABLE),
        ("one-database/ordinary", op.TABLE),
        ("one-database/ordinary+in-place", op.TABLE),
        ("one-database", op.DOCUMENTS),
    ],
)
def test_a_write_during_a_move_is_kept(stack, session_prefect, world, dataset):
    dice = Random(f"{world} {choose_seed()}")
    with open_world(world, stack, session_prefect) as opened:
        simulator = Simulator(opened, print)
        for race_count in count():
            day = FIRST_DAY + race_count
            change = race_count * STRIDE + dice.randint(1, STRIDE)
            print(f"day {day}: a write before change {change}")
            simulator.write(dataset, day, (0, 1))
            if not simulator.overtake(op.Move(dataset, "hot-to-warm"), change, op.Write(dataset, day, (1, 2))):
                break
            simulator.wait(1)
        assert race_count > 1

        simulator.step(op.Move(dataset, "merge"))
        simulator.step(op.Fsck())
