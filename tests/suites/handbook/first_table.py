"""The first and the last page of the trial. `make installed` also follows them, with the installed package."""

import yaml

from tests.suites.handbook.shop import CONNECT, EXAMPLE_URL, FIRST_TABLE
from tests.suites.runbooks.pages import code_block, follows


@follows("../handbook/install", "Check the installation")
@follows("../handbook/first-table")
def tier_the_first_table(shop):
    shop.follow("../handbook/install", "Check the installation")
    shop.shell.follow(FIRST_TABLE, CONNECT, fill={EXAMPLE_URL: shop.url})
    shop.follow(FIRST_TABLE, "2. Draft a policy", "3. Move the old rows", "4. Query all rows")
    assert sorted(path.name for path in shop.directory.iterdir()) == [".env", "lake", "policies.yaml"]
    drafted = yaml.safe_load(shop.policy.read_text())
    del drafted["prices"]
    assert drafted == yaml.safe_load(code_block(FIRST_TABLE, "2. Draft a policy", "yaml"))


@follows("../handbook/uninstall")
def remove_tiering(shop):
    page = "../handbook/uninstall"
    shop.stop_services()
    shop.follow(page, "1. Stop the jobs", "2. Move the rows back")
    if "page_views" in shop.policy.read_text():
        shop.shell.inline(page, "2. Move the rows back", "tiering untier page_views")
    shop.follow(page, "3. Uninstall")
    schemas = shop.sql("SELECT nspname FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema|plain)'")
    assert schemas == [("public",)]
    assert shop.sql("SELECT slot_name FROM pg_replication_slots") == []
