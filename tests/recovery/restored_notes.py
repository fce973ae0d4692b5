"""Steps and checks for tests that restore an installation of notes, and reconcile it."""

from tests.corrections.notes import TABLE, TODAY
from tests.support.undone import lose_databases

PEOPLE = ANNA, BERT, CARL = ("person-anna", "person-bert", "person-carl")
COLUMNS = "person text, ts timestamptz, note text, PRIMARY KEY (person, ts)"
PARTITIONED_TABLE = f"CREATE SCHEMA hot; CREATE TABLE hot.{TABLE} ({COLUMNS}) PARTITION BY RANGE (ts)"


def reconcile(site):
    return site.tiering("reconcile", "--at", TODAY, "--json")


def named_ranges(ran):
    return {loss["unit"] for loss in ran.json["losses"]}


def assert_rows(site, dataset):
    assert site.rows(dataset) == sorted(site.expected[dataset].items())


def assert_exact(site, dataset):
    """Reconcile reports no loss, and the rows are the expected ones, also after the next moves and a sweep."""
    done = reconcile(site)
    assert (done.code, done.json["losses"]) == (0, [])
    assert_rows(site, dataset)
    site.run(dataset, "hot-to-warm", "merge", "warm-to-cold")
    assert site.sweep_at_once().code == 0
    assert_rows(site, dataset)


def delete_in_application(site, dataset, person):
    if dataset == TABLE:
        site.sql(f"SET LOCAL tiering.late = 'replace'; DELETE FROM hot.{TABLE} WHERE person = %s", (person,))
    else:
        with site.mongo() as database:
            database[dataset].delete_many({"person": person})
    site.forget(dataset, lambda name, age, note: name == person)


def erase(site, dataset, person):
    site.ok("erase", "--user", person, "--reason", "a request")
    site.forget(dataset, lambda name, age, note: name == person)


def start_from_the_bucket(site, dataset, stack):
    """Lose PostgreSQL, and follow docs/runbooks/only-the-bucket.md up to `reconcile`."""
    lose_databases(site, stack)
    if dataset == TABLE:
        site.sql(PARTITIONED_TABLE)
    site.ok("take-over", "--confirm", site.ok("take-over", "--json").json["phrase"])
    site.ok("install", "--at", TODAY)


def lose_mongodb(site):
    with site.mongo() as database:
        database.client.drop_database(database.name)
