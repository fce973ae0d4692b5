"""One step over a group of moves: each move's error is kept and does not affect the others."""

from __future__ import annotations

import pickle

import pytest

from tests.lifecycle.few_datasets import open_bars
from tests.support.setups.table_dataset import InstalledTable, days_ago
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.checkpoints import CheckpointReport
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.steps import GroupOutcome, UnitsFailed, run_step
from tiering.model import State, Transition
from tiering.settings import Settings
from tiering.stores.postgres.connection import execute, fetch, identifier

pytestmark = pytest.mark.slow

REFUSE_ONCE = """
CREATE SEQUENCE tiering.refusals;
CREATE FUNCTION tiering.refuse() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
    IF NEW.move_id = {move_id} AND NEW.state = 'VERIFIED' AND nextval('tiering.refusals') = 1 THEN
        RAISE EXCEPTION 'refused by the test' USING ERRCODE = '57P03';
    END IF;
    RETURN NEW;
END$$;
CREATE TRIGGER refuse BEFORE UPDATE ON tiering.move FOR EACH ROW EXECUTE FUNCTION tiering.refuse()"""


def take(world: InstalledTable, ids: list[int], step: MoveStep) -> GroupOutcome:
    shown: list[CheckpointReport] = []
    outcome = run_step(world.stores, step, ids, world.now, "the group's run", shown.append)
    assert shown == []
    return outcome


def test_verification_failure_is_still_reported_when_the_step_is_retried_for_another_move(
    fresh_two_database_settings: Settings,
) -> None:
    with open_bars(fresh_two_database_settings) as world:
        for days in (30, 31, 32, 0):
            world.insert_day(days_ago(days))
        rows = world.rows()
        ids = unequal, broken, sound = world.begin(Transition.HOT_TO_WARM)
        for step in (MoveStep.SEAL, MoveStep.CHECK, MoveStep.COPY):
            outcome = take(world, ids, step)
            assert (outcome.remaining, outcome.leased, outcome.failed) == (tuple(ids), {}, {})
        copy = identifier(world.stores.ledger.read_move(unequal).target)
        with world.stores.warm.transaction("spoil", "a copy") as connection:
            execute(connection, "UPDATE " + copy.as_string(connection) + " SET volume = volume + 1 WHERE symbol = 'S1'")
            execute(connection, REFUSE_ONCE.format(move_id=broken))

        with pytest.raises(UnitsFailed, match="refused by the test") as first:
            take(world, ids, MoveStep.VERIFY)
        assert {move: type(error) for move, error in first.value.outcome.failed.items()} == {
            unequal: errors.FingerprintMismatch,
            broken: errors.StoreUnavailable,
        }
        assert first.value.outcome.remaining == (sound,)
        crossed = pickle.loads(pickle.dumps(first.value))
        assert crossed.outcome.remaining == (sound,)

        with pytest.raises(UnitsFailed, match="volume") as again:
            take(world, ids, MoveStep.VERIFY)
        assert [type(error) for error in again.value.outcome.failed.values()] == [errors.VerificationError]
        assert again.value.outcome.remaining == (broken, sound)
        assert take(world, [broken, sound], MoveStep.COMMIT).remaining == (broken, sound)

        with world.stores.warm.transaction("count", "audit") as connection:
            noted = "SELECT count(*) FROM tiering.audit WHERE action = 'verification-failed'"
            assert fetch(connection, noted) == [(1,)]
        (found,) = lifecycle.read_receipts(world.stores, [unequal])
        assert found.state is State.QUARANTINED
        assert world.rows() == rows
