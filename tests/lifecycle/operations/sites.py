"""The two installations on which the operations run: notes in every tier, and TradingAgents-CN behind its gateway."""

import shutil
from contextlib import contextmanager
from copy import copy
from dataclasses import replace

from dotenv import set_key
from pyiceberg import catalog

from tests.corrections.notes import COLD, DEFINITIONS, DOCUMENTS, HOT, OLDER, POLICY, TABLE, TODAY, WARM, time_of
from tests.corrections.tiered_notes import PEOPLE, TieredNotes
from tests.support.setups.installation import Installation
from tiering.context import open_current_stores
from tiering.model.unfinished import Staleness
from tiering.query.api import query

AGES = (HOT, WARM, COLD, OLDER)
VISITS = (
    "{class: user_data, table: public.visits, time_column: ts, key: [person, ts], unit: 1d, subject: person, "
    "late: replace}"
)


class Site(Installation):
    """`datasets` are those whose rows the operations may change."""

    datasets = ()

    @contextmanager
    def stores(self):
        with self.entered(), open_current_stores() as stores:
            yield stores

    def edit_policy(self, old, new):
        file = self.directory / "deployments" / "policies.yaml"
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new))

    def configure_catalog(self, monkeypatch, **properties):
        """Configure the catalog `theirs` in this process. PyIceberg has read its file when it was imported."""
        properties |= {"s3.endpoint": self.setting("s3_url"), "s3.access-key-id": self.setting("s3_access_key")}
        properties |= {"s3.secret-access-key": self.setting("s3_secret_key"), "s3.region": "us-east-1"}
        monkeypatch.setitem(vars(catalog._ENV_CONFIG), "config", {"catalog": {"theirs": properties}})

    def register_catalog(self, monkeypatch):
        """Register the lake in a second SQL catalog, and return that."""
        self.configure_catalog(monkeypatch, uri=f"sqlite:///{self.directory}/theirs.db")
        self.ok("lake", "register", "theirs")
        return catalog.load_catalog("theirs")

    def with_database(self, url, directory):
        """Return the same installation with another PostgreSQL database."""
        shutil.copytree(self.directory, directory)
        for name in ("TIERING_HOT_PG_URL", "TIERING_WARM_PG_URL"):
            set_key(directory / ".env", name, url)
        staging = copy(self)
        staging.directory = directory
        return staging

    def read_shared_stores(self):
        """Return what a copy of the database shares with production: the lake, and every MongoDB document."""
        versions = self.s3().list_object_versions(Bucket=self.setting("lake_bucket"))
        objects = {
            (item["Key"], item["VersionId"]) for item in versions["Versions"] + versions.get("DeleteMarkers", [])
        }
        return objects, self.read_documents()

    def read_documents(self):
        with self.mongo() as database:
            return {name: list(database[name].find()) for name in database.list_collection_names()}


class NotesSite(Site):
    """An ordinary table and a collection. Three people have a note of each age in both."""

    datasets = (TABLE, DOCUMENTS)

    def declare(self):
        documents = DEFINITIONS[DOCUMENTS].replace("late: replace", "late: accept")
        text = f"{POLICY}  {TABLE}: {VISITS}\n  {DOCUMENTS}: {documents}\n"
        (self.directory / "deployments" / "policies.yaml").write_text(text)

    def fill(self):
        self.sql("CREATE TABLE visits (person text, ts timestamptz, note text, PRIMARY KEY (person, ts))")
        self.sql("CREATE INDEX ON visits (ts)")
        for name in self.datasets:
            for age in AGES:
                self.write(name, age)
        self.ok("install", "--at", TODAY)
        for name in self.datasets:
            self.move(name, "hot-to-warm", "warm-to-cold", at=TODAY)

    def write(self, name, age, people=PEOPLE, note="first"):
        with self.stores() as stores:
            TieredNotes(stores, stores.policies.dataset(name)).write(age, people, note)

    def read(self):
        """Return (dataset, person, age) → note, for the rows that queries show."""
        ages = {time_of(age): age for age in range(100)}
        notes = {}
        with self.stores() as stores:
            stores = replace(stores, tolerates=lambda dataset, staleness: staleness is Staleness.DROP)  # for `discard`
            for name in self.datasets:
                for row in query(stores, f"SELECT person, ts, note FROM {name}").to_pylist():
                    key = (name, row["person"], ages[row["ts"]])
                    assert key not in notes
                    notes[key] = row["note"]
        return notes


class PlatformSite(Site):
    """`gateway` has the platform's server."""

    gateway = None

    def read(self):
        """Return the number of adopted bars and of trimmed documents."""
        adopted_count = self.count("index_bars") if "index_bars" in self.datasets else 0
        return {"adopted": adopted_count, "trimmed": self.gateway.trimmed()}

    def read_documents(self):
        state = self.gateway.stubs.database
        return list(state.stubs.find()), state.gateway.distinct("scheduled")
