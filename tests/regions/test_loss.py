"""Which server `tiering regions --lost` takes for the successor of an old primary."""

import pytest
from pydantic import SecretStr

from tiering import errors
from tiering.regions.loss import count_lost_rows

pytestmark = pytest.mark.slow

STOPPED_SERVER = SecretStr("postgresql://tiering@127.0.0.1:1/trading")


def test_the_old_primary_is_not_taken_for_its_own_successor(stack, settings):
    with pytest.raises(errors.StoreUnavailable, match="no new primary is reachable"):
        count_lost_rows(stack.directory / "postgres", [settings.hot_pg_url, STOPPED_SERVER])


def test_a_primary_that_was_never_replaced_is_refused(stack, settings):
    with pytest.raises(errors.NotFound, match="a primary that another region has replaced"):
        count_lost_rows(stack.directory / "postgres", [settings.hot_pg_url])
