"""Run a history of the model on real servers."""

from contextlib import ExitStack, contextmanager

from tests.corrections.notes import (
    COLD,
    DEFINITIONS,
    DOCUMENTS,
    HOT,
    POLICY,
    TABLE,
    TODAY,
    NotesInstallation,
    time_of,
    unit_of,
)
from tests.recovery.ranges.world import World
from tests.recovery.restored_notes import PARTITIONED_TABLE
from tests.support import undone

WAITING = "open"


def person(key):
    return f"person-{key * 4}"


class Replay:
    """Runs the model's operations on one time range of a real installation."""

    def __init__(self, settings, directory, case):
        self.dataset = DOCUMENTS if case.layout == "documents" else TABLE
        self.site = site = NotesInstallation.configured(settings, directory)
        site.expected = {self.dataset: {}}
        self.create_table = PARTITIONED_TABLE
        options = ""
        if ("reopen", "b") in case.operations and self.dataset == TABLE:
            self.create_table = PARTITIONED_TABLE.partition(" PARTITION BY")[0]
            options = f"table: hot.{TABLE}, move_when: \"note <> '{WAITING}'\","
        elif ("reopen", "b") in case.operations:
            options = f"move_when: {{note: {{$ne: {WAITING}}}}},"
        definition = DEFINITIONS[self.dataset].replace("subject: person,", f"subject: person, {options}")
        site.policy_file.write_text(f"{POLICY}  {self.dataset}: {definition}\n")
        if self.dataset == TABLE:
            site.sql(self.create_table)
        site.ok("install", "--at", TODAY)
        site.write(self.dataset, [HOT], ["somebody"])
        site.write(self.dataset, [COLD], [person("a"), person("b")], "0")

    def write(self, key, value):
        self.site.write(self.dataset, [COLD], [person(key)], str(value))

    def remove(self, key, value):
        if self.dataset == TABLE:
            statement = f"SET LOCAL tiering.late = 'replace'; DELETE FROM hot.{TABLE} WHERE person = %s"
            self.site.sql(statement, (person(key),))
        else:
            with self.site.mongo() as database:
                database[DOCUMENTS].delete_many({"person": person(key)})

    def reopen(self, key, value):
        self.write(key, WAITING)
        self.warm(key, value)
        self.write(key, value)

    def warm(self, key, value):
        self.site.run(self.dataset, "hot-to-warm", "merge")

    def cold(self, key, value):
        self.site.run(self.dataset, "hot-to-warm", "merge", "warm-to-cold")

    def undo(self, key, value):
        self.site.ok("undo", unit_of(self.dataset, COLD), "--at", TODAY)

    def untier(self, key, value):
        self.site.ok("untier", self.dataset)
        self.site.ok("untier", self.dataset, "--resume-tiering")

    def sweep(self, key, value):
        assert self.site.sweep_at_once().code == 0

    def delete(self, key, value):
        self.last_delete = self.site.delete(self.dataset, f"person = '{person(key)}'")["number"]

    def undelete(self, key, value):
        self.site.ok("undo", "--delete", self.last_delete)

    def update(self, key, value):
        self.site.ok("update", TABLE, "--set", f"note = '{value}'", "--where", f"person = '{person(key)}'")

    def erase(self, key, value):
        self.site.ok("erase", "--user", person(key), "--reason", "a request")

    def versions(self):
        statement = """SELECT cause, place, row_count, hot_mark > 0, object_key FROM tiering.unit_version
                       WHERE begin_at = date_trunc('day', %s, 'UTC') AND cause <> 'recount' ORDER BY number"""
        return self.site.sql(statement, (time_of(COLD),), "warm")

    def back_up(self, store):
        if store == "lake":
            return self._restored_lake()
        if self.dataset == DOCUMENTS and store != "ledger":
            return undone.in_mongo(self.site, store)
        return undone.in_postgres(self.site, "hot" if store == "hot" else "warm")

    @contextmanager
    def _restored_lake(self):
        s3 = self.site.s3()
        bucket = self.site.setting("lake_bucket")
        saved = {key: s3.get_object(Bucket=bucket, Key=key)["Body"].read() for key in self.site.lake_keys("")}
        with undone.in_lake(self.site):
            yield
        for key in saved.keys() - set(self.site.lake_keys("")):
            s3.put_object(Bucket=bucket, Key=key, Body=saved[key])

    def lose(self, stores, stack):
        site = self.site
        if self.dataset == DOCUMENTS:
            for tier in stores - {"ledger"}:
                with site.mongo(tier) as database:
                    database.client.drop_database(database.name)
        if self.dataset == TABLE and stores == {"ledger"}:
            [(name,)] = site.sql("SELECT current_database()", database="warm")
            with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
                cursor.execute(f"DROP DATABASE {name} WITH (FORCE)")
                cursor.execute(f"CREATE DATABASE {name}")
        else:
            undone.lose_databases(site, stack)
            if self.dataset == TABLE:
                site.sql(self.create_table)
        site.ok("take-over", "--confirm", site.ok("take-over", "--json").json["phrase"])
        site.ok("install", "--at", TODAY)


def replay_case(case, request, stack, tmp_path):
    """Run a history and its disaster, and check that the ledger has recorded the model's versions."""
    is_one_database = case.layout == "one database"
    settings = request.getfixturevalue("fresh_settings" if is_one_database else "fresh_two_database_settings")
    replay = Replay(settings, tmp_path, case)
    world = World(case.layout)
    with ExitStack() as backups:
        for done_count, (operation, key) in enumerate(case.operations):
            if done_count == case.point:
                for store in case.restored:
                    backups.enter_context(replay.back_up(store))
            getattr(replay, operation)(key, done_count + 1)
            world = world.after(operation, key, done_count + 1)
        recorded = replay.versions()
    modelled = world.ledger.versions
    assert [row[:4] for row in recorded] == [(v.cause, v.place, v.row_count, v.hot_mark > 0) for v in modelled]
    if case.point is None:
        replay.lose(case.restored, stack)
    for row, version in zip(recorded, modelled, strict=True):
        if case.lost_file and version.key == case.lost_file:
            replay.site.destroy_object(row[4])
    return replay
