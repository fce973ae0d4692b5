"""In a database with its own time zone, date style and collation, every answer is psql's, or has a warning."""

from random import Random

import pytest

from tests.suites.twin.local_times import CONDITIONS, QUERIES, Database, LocalInstallation
from tests.support.seeds import choose_seed

pytestmark = pytest.mark.slow

DATABASES = {
    "shanghai": Database("Asia/Shanghai", "ISO, DMY"),
    "new_york_partitions": Database("America/New_York", "SQL, MDY", layout="partitions"),
    "berlin_managed": Database("Europe/Berlin", "German, DMY", layout="managed", tries_every_query=False),
    "shanghai_without_key": Database("Asia/Shanghai", "Postgres, DMY", is_append_only=True, tries_every_query=False),
}
ROUNDS = 6


@pytest.mark.parametrize("name", DATABASES)
def test_a_drawn_history_equals_the_plain_table(name, stack, request, tmp_path):
    database = DATABASES[name]
    random = Random(f"{name} {choose_seed()}")
    has_two_databases = database.layout == "partitions"
    settings = request.getfixturevalue("fresh_two_database_settings" if has_two_databases else "fresh_settings")
    site = LocalInstallation.create(stack, settings, tmp_path, database, random)

    statements = [QUERIES[0].format(condition=site.fill(condition)) for condition in CONDITIONS]
    statements += [query.format(condition="true") for query in QUERIES]
    for statement in statements if database.tries_every_query else ():
        for engine in ("auto", "postgres"):
            site.compare_query(statement, engine)
    for _ in range(ROUNDS):
        site.query_both_engines()
        site.delete()
        site.query_both_engines()
        if not database.is_append_only:
            site.update()
        site.convert()
    site.untier()

    print(dict(sorted(site.counts.items())))
    if database.tries_every_query:
        assert site.counts["duckdb: equal"] > 20
