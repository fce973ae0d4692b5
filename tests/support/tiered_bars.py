"""Bars in every tier, and sessions that read them as an application does."""

from __future__ import annotations

from contextlib import closing, contextmanager

import psycopg2

from tests.support.setups.installation import days_ago

AGES = {"cold": 800, "compressed": 40, "warm": 20, "hot": 0}


def spread(site):
    """Put two bars into each tier."""
    for tier, age in AGES.items():
        if tier != "warm":
            site.add_bars(days_ago(age), 2)
    site.move("market_bars", "hot-to-warm", "compress", "warm-to-cold")
    site.add_bars(days_ago(AGES["warm"]), 2)
    site.move("market_bars", "hot-to-warm")
    homes = "SELECT tier, is_compressed FROM tiering.unit WHERE row_count > 0 ORDER BY begin_at"
    assert site.sql(homes, database="warm") == [("cold", False), ("warm", True), ("warm", False)]


@contextmanager
def session(site, *statements, database="hot"):
    """Yield a function that runs a statement in one session and returns its rows, after these statements."""
    with closing(psycopg2.connect(site.setting(f"{database}_pg_url"))) as connection, connection.cursor() as cursor:
        connection.autocommit = True

        def run(statement):
            cursor.execute(statement)
            return cursor.fetchall() if cursor.description is not None else []

        run.notices = connection.notices
        for statement in statements:
            run(statement)
        yield run


def remarks(site, subject):
    """Return what `tiering doctor` says about a table, a view or a lake table."""
    found = site.tiering("doctor", "--json").json["remarks"]
    return "\n".join(f"{one['text']}. {one['remedy']}" for one in found if one["server"] == subject)
