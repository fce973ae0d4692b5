"""The notes of three people in every tier, for tests that call the steps of an operation one by one."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import timedelta

from tests.corrections.notes import COLD, DEFINITIONS, HOT, POLICY, TABLE, TODAY, WARM, time_of
from tests.support.wait import wait_until
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.compliance.compliance_records import add_compliance_records
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.compliance import HoldChange
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import Dataset, Form, Transition, Unit
from tiering.policy.parser import parse_policies
from tiering.query.api import query
from tiering.stores.opening import Stores, open_stores
from tiering.stores.postgres.connection import execute

DUE = WARM + 2
"""An age that is due for the warm tier, and has no rows yet."""
PEOPLE = ("anna", "bert", "carl")
EVERYBODY = dict.fromkeys(PEOPLE, "first")
WITHOUT_ANNA = dict.fromkeys(PEOPLE[1:], "first")
CORRECTED = EVERYBODY | {"anna": "corrected"}
COLUMNS = "person text, ts timestamptz, note text, PRIMARY KEY (person, ts)"

DAMAGE_STAGE_TABLES = """
CREATE FUNCTION public.damage() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN NEW.note := 'damaged'; RETURN NEW; END$$;
CREATE FUNCTION public.add_damage() RETURNS event_trigger LANGUAGE plpgsql AS $$
DECLARE stage text;
BEGIN
    FOR stage IN SELECT object_identity FROM pg_event_trigger_ddl_commands()
                 WHERE schema_name = 'tiering_stage' AND command_tag = 'CREATE TABLE' LOOP
        EXECUTE 'CREATE TRIGGER damage BEFORE INSERT ON ' || stage || ' FOR EACH ROW EXECUTE FUNCTION public.damage()';
    END LOOP;
END$$;
CREATE EVENT TRIGGER damage ON ddl_command_end WHEN TAG IN ('CREATE TABLE') EXECUTE FUNCTION public.add_damage()"""


@dataclass(frozen=True)
class TieredNotes:
    """A table or a collection on one database. A unit is named by its age in days."""

    stores: Stores
    dataset: Dataset

    @property
    def hot(self):
        return self.stores.hot_documents.database[self.dataset.name]

    @property
    def warm(self):
        return self.stores.warm_documents.database[f"warm_{self.dataset.name}"]

    def of(self, name):
        return TieredNotes(self.stores, self.stores.policies.dataset(name))

    def with_conflicts(self):
        """Return the same notes under a policy by which a rewritten document does not replace its moved version."""
        dataset = replace(self.dataset, late="accept")
        return TieredNotes(replace(self.stores, policies=replace(self.stores.policies, datasets=(dataset,))), dataset)

    def sql(self, statement, parameters=None):
        with self.stores.hot.transaction("test", self.dataset.name) as connection, connection.cursor() as cursor:
            cursor.execute(statement, parameters)
            return cursor.fetchall() if cursor.description is not None else []

    def install(self, script=""):
        """Create the tables of the script, or else that of the notes, and install the dataset's family."""
        install.install_schemas(self.stores)
        if self.dataset.form is Form.TABLE:
            self.sql(script or f"CREATE TABLE hot.{TABLE} ({COLUMNS}) PARTITION BY RANGE (ts)")
        for member in self.dataset.family:
            install.install_dataset(self.stores, member)

    def fill(self, *ages):
        for age in ages:
            self.write(age)
        self.move(Transition.HOT_TO_WARM)
        if COLD in ages:
            self.move(Transition.WARM_TO_COLD)

    def write(self, age, people=PEOPLE, note="first"):
        for person in people:
            row = {"person": person, "ts": time_of(age), "note": note}
            if self.dataset.form is Form.TABLE:
                insert = f"INSERT INTO {self.dataset.hot_table} VALUES (%(person)s, %(ts)s, %(note)s)"
                self.sql(f"{insert} ON CONFLICT (person, ts) DO UPDATE SET note = excluded.note", row)
            else:
                self.hot.replace_one({"_id": f"{person} {age}"}, row, upsert=True)

    def correct(self, age):
        self.write(age, ["anna"], "corrected")

    def read(self, age):
        """Return each person's note of that age, as a query of all tiers shows it."""
        statement = f"SELECT person, note FROM {self.dataset.name} WHERE ts = '{time_of(age).isoformat()}'"
        rows = query(self.stores, statement).to_pylist()
        notes = {row["person"]: row["note"] for row in rows}
        assert len(notes) == len(rows), rows
        return notes

    def move(self, transition, before=None):
        """Run the due moves, or their steps before one. Return the id of the first."""
        install.prepare_units(self.stores, self.dataset, TODAY)
        plan = lifecycle.plan_dataset(self.stores, self.dataset, TODAY, [transition])
        move_ids = lifecycle.begin_moves(self.stores, plan)
        steps = list(MoveStep)
        if before:
            steps = steps[: steps.index(before)]
        if steps:
            lifecycle.run_moves(self.stores, move_ids, TODAY, "test", steps)
        return move_ids[0]

    def context(self, move_id):
        return MoveContext(self.stores, self.dataset, self.stores.ledger.read_move(move_id), TODAY, "test")

    def state(self, move_id):
        return self.stores.ledger.read_move(move_id).state

    def unit(self, age):
        begin = time_of(age).replace(hour=0)
        return Unit(self.dataset.name, begin, begin + timedelta(days=1))

    def record(self, age):
        return self.stores.ledger.unit(self.dataset.name, self.unit(age).begin)

    def hold(self, age):
        """Hold only the last hour of a unit, which protects all of it."""
        end = self.unit(age).end
        self.stores.ledger.place_hold(self.dataset.name, end - timedelta(hours=1), "a case", "counsel", end=end)

    def hold_outside_ledger(self):
        """Hold the dataset as a command does that is killed after it has written the compliance record."""
        add_compliance_records(self.stores, [HoldChange(self.dataset.name, None, TODAY, "a case", "counsel", ())])

    def lose_warm_row(self):
        table = self.record(WARM).location
        self.sql(f"ALTER TABLE {table} DISABLE TRIGGER USER; DELETE FROM {table} WHERE person = 'carl'")

    @contextmanager
    def paused(self, lock_statement, function, *arguments):
        """Run the block while a call waits for a lock. Yield the call's future, which is done after the block."""
        with ThreadPoolExecutor(1) as pool, self.stores.warm.transaction("pause", "a call") as connection:
            execute(connection, lock_statement)
            future = pool.submit(function, *arguments)
            waiting = f"SELECT FROM pg_stat_activity WHERE {connection.info.backend_pid} = ANY(pg_blocking_pids(pid))"
            wait_until(lambda: future.done() or self.sql(waiting))
            assert not future.done(), f"it did not wait for the lock, and returned {future.result()}"
            yield future


@contextmanager
def locked_document(collection, key):
    """Lock a document in a transaction that is rolled back."""
    with collection.database.client.start_session() as session:
        session.start_transaction()
        assert collection.update_one({"_id": key}, {"$set": {"note": "uncommitted"}}, session=session).modified_count
        yield


@contextmanager
def open_notes(settings, definitions):
    """Open the first of these datasets, and install nothing."""
    policy = POLICY + "".join(f"  {name}: {definition}\n" for name, definition in definitions.items())
    with open_stores(settings, parse_policies(policy, "test")) as stores:
        yield TieredNotes(stores, stores.policies.dataset(next(iter(definitions))))


def saved_notes(saved_stores, *names, ages=(HOT, WARM, COLD)):
    """Open the first of these datasets, after putting back their rows of these ages."""
    definitions = {name: DEFINITIONS[name] for name in names}

    def prepare():
        with open_notes(saved_stores.settings, definitions) as notes:
            for name in names:
                notes.of(name).install()
                notes.of(name).fill(*ages)

    saved_stores.reset(prepare)
    return open_notes(saved_stores.settings, definitions)
