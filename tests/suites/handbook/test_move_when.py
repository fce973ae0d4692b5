"""The page on `move_when`, followed as it is printed."""

import pytest

from tests.suites.runbooks.pages import Shell, code_block, follows
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import Installation

PAGE = "../optional/move-when"
FIRST = "Keep open orders in the table"


@pytest.mark.slow
@follows("../optional/move-when")
def test_an_open_order_waits_and_a_reopened_one_can_be_deleted(fresh_settings, tmp_path):
    site = Installation.configured(without_mongo(fresh_settings), tmp_path)
    (tmp_path / "deployments" / "policies.yaml").write_text(code_block(PAGE, FIRST, "yaml"))
    shell = Shell(tmp_path)
    shell.follow(PAGE, FIRST)
    shell.follow(PAGE, "Reopen one old order")
    site.sql("DELETE FROM orders WHERE id = 1")
    for select in ("SELECT id FROM orders", "SELECT order_id FROM order_items"):
        assert site.ok("query", f"{select} ORDER BY 1", "--json").json["rows"] == [[2], [3], [4]]
