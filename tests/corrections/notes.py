"""An installation with a table or a collection of notes, and a dictionary that says which rows it should have."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from tests.support.setups.installation import Installation

TABLE, DOCUMENTS = DATASETS = ("visits", "comments")
HOT = 0
WARM = 12
COMPRESSED = 22
COLD = 40
OLDER = 41
"""Ages in days."""

POLICY = """
user_data: {hot_to_warm: 10d, compression: 20d, warm_to_cold: 30d, retention: 1000y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
"""
DEFINITIONS = {
    TABLE: "{class: user_data, time_column: ts, key: [person, ts], unit: 1d, subject: person, lock: false, "
    "late: replace}",
    DOCUMENTS: """{class: user_data, hot: mongodb, warm: mongodb, time_column: ts, key: [ts, _id], unit: 1d,
        fields: {person: text, note: text}, subject: person, late: replace, overrides: {compression: never}}""",
}
TODAY = datetime(2024, 3, 20, 12, tzinfo=UTC)


def time_of(age):
    return TODAY - timedelta(days=age)


def unit_of(dataset, age):
    return f"{dataset}/{time_of(age):%F}"


class NotesInstallation(Installation):
    """Each person has at most one note per day. `expected` maps a dataset to (person, age) → note."""

    @classmethod
    def create(cls, settings, directory, dataset):
        site = cls.configured(settings, directory)
        site.expected = {dataset: {}}
        site.policy_file.write_text(f"{POLICY}  {dataset}: {DEFINITIONS[dataset]}\n")
        with (directory / ".env").open("a") as file:  # for commands that run in another directory
            file.write(f"TIERING_POLICIES='{site.policy_file}'\n")
        if dataset == TABLE:
            site.sql(
                f"""CREATE SCHEMA hot; CREATE TABLE hot.{TABLE} (person text, ts timestamptz, note text,
                    PRIMARY KEY (person, ts)) PARTITION BY RANGE (ts)"""
            )
        site.ok("install", "--at", TODAY)
        return site

    @property
    def policy_file(self):
        return self.directory / "deployments" / "policies.yaml"

    def write(self, dataset, ages, persons=("anna", "bert"), note="first"):
        rows = [(person, age) for age in ages for person in persons]
        self.expected[dataset] |= dict.fromkeys(rows, note)
        if dataset == TABLE:
            self.sql(
                f"""INSERT INTO hot.{TABLE} (person, ts, note) SELECT *, %s FROM unnest(%s, %s)
                    ON CONFLICT (person, ts) DO UPDATE SET note = excluded.note""",
                (note, [person for person, _ in rows], [time_of(age) for _, age in rows]),
            )
            return
        with self.mongo() as database:
            for person, age in rows:
                document = {"person": person, "ts": time_of(age), "note": note, "more": {"of": person}}
                database[dataset].replace_one({"_id": f"{person} {age}"}, document, upsert=True)

    def fill(self, dataset, ages=(HOT, WARM, COMPRESSED, COLD)):
        """Write rows, and move them to the tiers that their ages call for."""
        self.write(dataset, ages)
        self.run(dataset, "hot-to-warm", *["warm-to-cold"] * (max(ages) >= COLD))
        self.run(dataset, *["compress"] * (dataset == TABLE and COMPRESSED in ages))

    def run(self, dataset, *transitions):
        self.move(dataset, *transitions, at=TODAY)

    def delete(self, dataset, where, *options):
        return self.ok("delete", dataset, "--where", where, "--json", *options).json

    def forget(self, dataset, is_deleted):
        """Remove the expected rows for which `is_deleted(person, age, note)` holds, and return them."""
        gone = {key: note for key, note in self.expected[dataset].items() if is_deleted(*key, note)}
        self.expected[dataset] = {key: note for key, note in self.expected[dataset].items() if key not in gone}
        return gone

    def rows(self, dataset):
        found = self.ok("query", f"SELECT person, ts, note FROM {dataset}", "--json").json["rows"]
        return sorted(((person, (TODAY - datetime.fromisoformat(at)).days), note) for person, at, note in found)

    def check(self, dataset):
        assert self.rows(dataset) == sorted(self.expected[dataset].items())

    def check_stores(self):
        findings = self.tiering("fsck", "--deep", "--json").json["findings"]
        assert [one for one in findings if one["code"] != "overdue_trash" and not one["note"]] == []

    def generations(self, dataset):
        statement = "SELECT begin_at, generation FROM tiering.unit WHERE dataset = %s"
        return {(TODAY - begin).days: number for begin, number in self.sql(statement, (dataset,), "warm")}
