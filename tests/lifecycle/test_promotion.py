"""A promotion starts a new timeline, and keeps each column's identity. The oracle is a twin that is never tiered."""

import shutil
import tempfile
from pathlib import Path

import pytest

from tests.support.setups.shop import OrdersInstallation
from tiering.embedded import Stack

pytestmark = pytest.mark.slow


@pytest.fixture
def own_stack():
    directory = Path(tempfile.mkdtemp(prefix="tiering-test-"))
    with Stack(directory, services={"postgres", "s3"}) as stack:
        yield stack
    shutil.rmtree(directory, ignore_errors=True)


def promote(stack):
    """Let the server recover from an empty archive, at whose end it promotes itself."""
    with stack.postgres.connect("postgres") as connection:
        connection.cursor().execute("ALTER SYSTEM SET restore_command = 'false'")
    stack.stop("postgres")
    signal = stack.directory / "postgres" / "recovery.signal"
    signal.touch()
    shutil.chown(signal, signal.parent.stat().st_uid)
    stack.restart("postgres")
    with stack.postgres.connect("postgres") as connection:
        connection.cursor().execute("CHECKPOINT")
    assert stack.postgres.query("SELECT timeline_id FROM pg_control_checkpoint()") == [(2,)]


@pytest.mark.parametrize("two_databases", [False, True])
def test_a_migration_right_after_a_promotion_keeps_the_values_in_their_columns(own_stack, tmp_path, two_databases):
    shop = OrdersInstallation.open(own_stack.settings(two_databases), tmp_path)
    shop.both("ALTER TABLE events ADD spare int")
    shop.move("events", "hot-to-warm", "warm-to-cold")
    promote(own_stack)
    shop.both("ALTER TABLE events RENAME n TO cents; ALTER TABLE events ADD n int")
    shop.assert_same_answer("events")
    shop.both("ALTER TABLE events DROP spare")
    shop.assert_same_answer("events")
    shop.ok("convert", "events", "--discard", "spare")
    shop.ok("untier", "events")
    shop.assert_all_in_place("events")
