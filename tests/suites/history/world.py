"""What all worlds share: two small datasets, the application that writes them, and queries through the command."""

from __future__ import annotations

import json
import re
import signal
from abc import ABC, abstractmethod
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import cache

import boto3
import yaml
from pymongo import MongoClient, ReplaceOne

from tests.suites.history.flow_calls import call_flow
from tests.suites.history.model import DUE_AFTER_DAYS, RESTORE_WINDOW_DAYS, WAITING_DIGITS, Key
from tests.suites.history.operations import DOCUMENTS, TABLE
from tests.support.logins import make_logins_cheap
from tests.support.servers.prefect_server import OnDemandPrefectServer
from tests.support.servers.site_lake_service import SiteLakeService
from tests.support.setups.installation import Installation
from tiering.context import open_current_stores

DAY_0 = datetime(2020, 1, 1, tzinfo=UTC)
"""The start of the simulated clock. It is in the past, because expiry does not follow a clock into the future."""

EAST = "us-east-1"
WEST = "us-west-2"
WITNESS = "eu-west-1"
POLICY = f"""
user_data:
  hot_to_warm: {DUE_AFTER_DAYS["hot-to-warm"]}d
  compression: {DUE_AFTER_DAYS["compress"]}d
  warm_to_cold: {DUE_AFTER_DAYS["warm-to-cold"]}d
  retention: {DUE_AFTER_DAYS["expire"]}d
sweep: {{undo_window: 1d, grace: 0h, restore_window: {RESTORE_WINDOW_DAYS}d}}
regions: {{primary: {EAST}, backups: [{WEST}], witness: {WITNESS}}}
datasets:
  {TABLE}: {{class: user_data, time_column: ts, key: [person, ts], unit: 1d, subject: person, late: replace}}
  {DOCUMENTS}:
    class: user_data
    hot: mongodb
    warm: mongodb
    late: replace
    time_column: ts
    key: [ts, _id]
    unit: 1d
    fields: {{person: text, note: text}}
    subject: person
    overrides: {{compression: never}}
"""
IN_PLACE_KEYS = (
    "route: prefer_in_place, overrides: {hot_to_warm: never, compression: never, "
    f"warm_to_cold: {DUE_AFTER_DAYS['hot-to-warm']}d}}, "
)
UPDATED_DAY = 1000
"""Every row has this day in `updated_at`, which is the time column after a mistaken edit of the policy."""

OTHER_KEYS = {"id": ["person"], "person, ts": ["ts"], "ts, _id": ["ts", "person", "_id"]}
"""What a mistaken edit makes of each key."""

COLUMNS = "ts timestamptz, updated_at timestamptz, note text NOT NULL"
CREATE_TABLE = f"""
CREATE SCHEMA hot;
CREATE TABLE hot.{TABLE} (person text, {COLUMNS}, PRIMARY KEY (person, ts))
PARTITION BY RANGE (ts)"""
OWNERS_TABLES = {
    "ordinary": (
        "id",
        f"""CREATE TABLE app.{TABLE} (id text PRIMARY KEY, person text NOT NULL, {COLUMNS});
            CREATE INDEX ON app.{TABLE} (ts)""",
    ),
    "partitioned": (
        "person, ts",
        f"""CREATE TABLE app.{TABLE} (person text, {COLUMNS}, PRIMARY KEY (person, ts))
            PARTITION BY RANGE (ts); CREATE TABLE app.others PARTITION OF app.{TABLE} DEFAULT;"""
        + "".join(
            f"""CREATE TABLE app.day_{day} PARTITION OF app.{TABLE}
                FOR VALUES FROM ('2019-12-{day}Z') TO ('2019-12-{day + 1}Z');"""
            for day in range(23, 31)
        ),
    ),
}
"""The key and the DDL of the table if it is an owner's. Some days have no partition."""

WAITING_NOTE = f"[{WAITING_DIGITS}]>$"
NOTE = re.compile(r"<(\w+)/(-?\d+)/([\w-]+)/(\d+)>")
"""Each row states its own key and value, so that a scan recognises it in any table, collection or file."""


def make_cheap(stack):
    """Save the CPU time that PostgreSQL spends on logins and durability. Only clients are killed here."""
    make_logins_cheap(stack)
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        for setting in ("wal_compression", "fsync"):
            cursor.execute(f"ALTER SYSTEM SET {setting} = off")
        cursor.execute("SELECT pg_reload_conf()")


def time_of(day):
    """Return the time of a day's rows."""
    return DAY_0 + timedelta(days=day)


def clock_on(day):
    return time_of(day) + timedelta(hours=12)


def day_of(text):
    """Return the day of a timestamp or a unit name."""
    date = datetime.fromisoformat(re.search(r"\d{4}-\d\d-\d\d", text)[0])
    return (date.replace(tzinfo=UTC) - DAY_0).days


def read_notes(text):
    """Return the (key, value) of every row in a text."""
    return [(Key(dataset, int(day), person), int(value)) for dataset, day, person, value in NOTE.findall(text)]


def assignment_of(value):
    """Return the SQL assignment that gives a row of the table this value."""
    return f"note = regexp_replace(note, '[0-9]+>$', '{value}>')"


class InterruptibleInstallation(Installation):
    """An installation whose commands pass Ctrl-C on, so that it is not taken for a failure of the product."""

    def tiering(self, *words):
        ran = super().tiering(*words)
        if ran.code == 128 + signal.SIGINT:
            raise KeyboardInterrupt
        return ran


class HistoryEnvironment(ABC):
    """An installation with a second region.

    `restore`, `fail_over` and `switch_over` return the JSON document of the product's command, or None if the world
    uses other tools.

    Attributes:
        site: the installation in the primary region.
        other: the settings of the other region.
        staging: another database on the same buckets, if there is one.
        points: the restore points that can be reached, with what the world needs to reach them.
        has_views: whether the table has `cold_rows: read`.
        has_move_when: whether the collection, and the table if it is ordinary, have `move_when`.
        is_in_place: whether the table has no warm tier, and is exported in place.
        damaged: the ETags of the objects that were damaged.
    """

    site: InterruptibleInstallation
    other: InterruptibleInstallation
    staging: InterruptibleInstallation | None = None
    prefect: OnDemandPrefectServer
    policy = POLICY
    is_one_database = True
    owners_table = ""
    has_views = False
    has_move_when = False
    is_in_place = False

    def __init__(self, directory):
        self.directory = directory
        self.points = {}
        self.damaged = set()
        self._mongo_clients = {}
        self._stores = None
        self.lake_service = SiteLakeService()
        (directory / "policies.yaml").write_text(self.policy)

    @abstractmethod
    def back_up(self, point, by_flow):
        """Make a restore point."""

    @abstractmethod
    def restore(self, point, stores):
        """Take these stores back to a restore point."""

    @abstractmethod
    def fail_over(self):
        """Lose the primary region and promote the other."""

    @abstractmethod
    def switch_over(self):
        """Promote the other region without loss."""

    def tiering(self, *words):
        """Run a command. Commands share their connections, as a worker's do: logging in costs more than most."""
        if self._stores is None:
            self._stores = ExitStack()
            with self.site.entered():
                self._stores.enter_context(open_current_stores())
        return self.site.tiering(*words)

    def flow(self, flow, **parameters):
        return call_flow(self.prefect, self.site, flow, **parameters)

    def disconnect(self):
        """Close the connections of the commands, before a server is copied or replaced."""
        self.lake_service.close()
        if self._stores is not None:
            self._stores.close()
            self._stores = None

    def close(self):
        self.disconnect()
        for client in self._mongo_clients.values():
            client.close()

    def write_settings(self, region, settings):
        """Write a region's `.env`, and the copy of it that the other region reads. Return its installation."""
        settings = settings | {"region": region, "regions_dir": self.directory}
        settings |= {"policies": self.directory / "policies.yaml", "lake_service_listen": self.lake_service.address}
        text = "".join(f"TIERING_{name.upper()}='{value}'\n" for name, value in settings.items())
        (self.directory / region).mkdir(exist_ok=True)
        for file in (self.directory / f".env.{region}", self.directory / region / ".env"):
            file.write_text(text)
        return InterruptibleInstallation(self.directory / region)

    @property
    def conditional_datasets(self):
        """The datasets that have `move_when`."""
        if not self.has_move_when:
            return ()
        return (TABLE, DOCUMENTS) if self.owners_table == "ordinary" else (DOCUMENTS,)

    def transition_for(self, dataset, transition):
        """Return what to run for a drawn transition. Without a warm tier, `warm-to-cold` empties the table."""
        is_direct = self.is_in_place and (dataset, transition) == (TABLE, "hot-to-warm")
        return "warm-to-cold" if is_direct else transition

    def install(self):
        self.key, create = OWNERS_TABLES.get(self.owners_table, ("person, ts", CREATE_TABLE))
        self.create_table = f"CREATE SCHEMA app; {create}"
        self.table = f"{'app' if self.owners_table else 'hot'}.{TABLE}"
        keys = f"table: {self.table}, " * bool(self.owners_table) + "cold_rows: read, " * self.has_views
        keys += f"move_when: \"note !~ '{WAITING_NOTE}'\", " * (TABLE in self.conditional_datasets)
        keys += IN_PLACE_KEYS * self.is_in_place
        policy = self.policy.replace("key: [person, ts]", f"{keys}key: [{self.key}]")
        if self.has_move_when:
            condition = json.dumps({"note": {"$not": {"$regex": WAITING_NOTE}}})
            policy = policy.replace("key: [ts, _id]", f"key: [ts, _id]\n    move_when: {condition}")
        (self.directory / "policies.yaml").write_text(policy)
        self.site.sql(self.create_table)
        self.site.ok("install", "--at", clock_on(0))

    def read_real_clock_policy(self):
        """Return the policy for what runs by the real clock, by which every retention and undo window would be over."""
        policy = (self.directory / "policies.yaml").read_text()
        return re.sub(r"(?m)(^  retention|undo_window): \d+d", r"\1: 100y", policy)

    def on_real_clock(self):
        """Use that policy for the duration of the block."""
        return self._replaced_policy(self.read_real_clock_policy())

    @contextmanager
    def edited_policy(self, dataset, edit):
        """Make one of POLICY_EDITS for the duration of the block. Yield the dataset's name and time column."""
        policy = yaml.safe_load((self.directory / "policies.yaml").read_text())
        name = dataset
        definition = policy["datasets"].pop(dataset)
        if edit == "name":
            name = f"renamed_{dataset}"
            definition |= {"table": self.table} if dataset == TABLE else {"collection": dataset}
        elif edit == "time_column":
            definition["time_column"] = "updated_at"
            definition["key"] = ["updated_at" if column == "ts" else column for column in definition["key"]]
        else:
            definition["key"] = OTHER_KEYS[", ".join(definition["key"])]
        policy["datasets"][name] = definition
        with self._replaced_policy(yaml.safe_dump(policy, sort_keys=False)):
            yield name, definition["time_column"]

    @contextmanager
    def _replaced_policy(self, text):
        file = self.directory / "policies.yaml"
        original = file.read_text()
        try:
            self.disconnect()
            file.write_text(text)
            yield
        finally:
            self.disconnect()
            file.write_text(original)

    def damage(self, dataset, day, percent):
        """Flip a bit of a cold unit's object, leaving no earlier version of it. Return whether there was one."""
        cold = "SELECT location FROM tiering.unit WHERE (dataset, begin_at, tier) = (%s, %s, 'cold')"
        keys = [location.split("/", 3)[3] for (location,) in self.site.sql(cold, (dataset, time_of(day)), "warm")]
        lake = self.lake()
        current = [version for key in keys for version in lake.versions(key) if version["IsLatest"]]
        if not current or current[0]["ETag"] in self.damaged:
            return False
        stored = lake.read(current[0])
        body = bytearray(stored["Body"])
        body[len(body) * percent // 100] ^= 1
        lake.keep_only(lambda version: version["Key"] != stored["Key"])
        self.damaged.add(lake.client.put_object(Bucket=lake.name, **stored | {"Body": bytes(body)})["ETag"])
        return True

    def has_damaged_object(self):
        return any(version["ETag"] in self.damaged for version in self.lake().versions("lake/"))

    def mongo(self, tier):
        """Return the hot or the warm MongoDB database."""
        url = self.site.setting(f"{tier}_mongo_url")
        if url not in self._mongo_clients:
            self._mongo_clients[url] = MongoClient(url, tz_aware=True)
        return self._mongo_clients[url].get_default_database()

    def lake(self, site=None):
        site = site or self.site
        names = ("s3_url", "s3_access_key", "s3_secret_key")
        return Bucket(_s3_client(*map(site.setting, names)), site.setting("lake_bucket"))

    def write(self, dataset, values):
        """Upsert rows, given as key → value, as an application does."""
        if dataset == TABLE:
            self.write_table(self.site, values)
        else:
            writes = [ReplaceOne({"_id": _id_of(row)}, row, upsert=True) for row in _rows_of(values)]
            self.mongo("hot")[dataset].bulk_write(writes)

    def delete_own(self, dataset, keys):
        """Delete rows as an application does. In a table, that needs the setting of docs/runbooks/late-rows.md."""
        for row in _rows_of(dict.fromkeys(keys)):
            if dataset == TABLE:
                delete = f"DELETE FROM {self.table} WHERE (person, ts) = (%(person)s, %(ts)s)"
                self.site.sql(f"SET LOCAL tiering.late = 'replace'; {delete}", row)
            else:
                self.mongo("hot")[dataset].delete_one({"_id": _id_of(row)})

    def client_rows(self, dataset, values):
        """Return the rows or documents, given as key → value, for the client."""
        if dataset == TABLE and self.key != "id":
            return _rows_of(values)
        return [{"id" if dataset == TABLE else "_id": _id_of(row)} | row for row in _rows_of(values)]

    def write_table(self, site, values):
        site.sql(
            f"""INSERT INTO {self.table} SELECT * FROM json_populate_recordset(NULL::{self.table}, %s)
                ON CONFLICT ({self.key}) DO UPDATE SET note = excluded.note, updated_at = excluded.updated_at""",
            (json.dumps([row | {"id": _id_of(row)} for row in _rows_of(values)], default=str),),
        )

    def read_view(self, where):
        """Return the (key, value) of the matching rows of the table's history view."""
        self.lake_service.start(self.site)
        return read_notes(str(self.site.sql(f"SELECT note FROM history.{TABLE} WHERE {where}")))

    def read_own(self, dataset):
        """Return the (key, value) of the rows that the application finds in its table or collection."""
        rows = self.site.sql(f"TABLE {self.table}") if dataset == TABLE else list(self.mongo("hot")[dataset].find())
        return read_notes(str(rows))


def _rows_of(values):
    return [
        {
            "person": key.person,
            "ts": time_of(key.day),
            "updated_at": time_of(UPDATED_DAY),
            "note": f"<{key.dataset}/{key.day}/{key.person}/{value}>",
        }
        for key, value in values.items()
    ]


def _id_of(row):
    return f"{row['ts']:%F} {row['person']}"


class Bucket:
    """A versioned bucket, read and changed with the driver."""

    def __init__(self, client, name):
        self.client = client
        self.name = name

    def versions(self, prefix="", kinds=("Versions",)):
        pages = self.client.get_paginator("list_object_versions").paginate(Bucket=self.name, Prefix=prefix)
        return [version for page in pages for kind in kinds for version in page.get(kind, [])]

    def read(self, version):
        """Return the arguments with which `put_object` writes this version again."""
        found = self.client.get_object(Bucket=self.name, Key=version["Key"], VersionId=version["VersionId"])
        with closing(found["Body"]) as body:
            return {"Key": version["Key"], "Body": body.read(), "Metadata": found["Metadata"]}

    def keep_only(self, is_kept):
        """Destroy all other versions and delete markers."""
        for version in self.versions(kinds=("Versions", "DeleteMarkers")):
            if not is_kept(version):
                self.client.delete_object(Bucket=self.name, Key=version["Key"], VersionId=version["VersionId"])


@cache
def _s3_client(url, access_key, secret_key):
    return boto3.client("s3", EAST, endpoint_url=url, aws_access_key_id=access_key, aws_secret_access_key=secret_key)
