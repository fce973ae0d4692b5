"""Fixtures with many users in every tier, and helpers that count one user's rows and read all others."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import datetime

from tests.support.setups.table_dataset import NOW, POLICIES, InstalledTable, days_ago
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.model import Dataset, Span
from tiering.policy.parser import parse_policies
from tiering.settings import Settings
from tiering.stores.opening import Stores, open_stores
from tiering.stores.postgres.connection import execute, fetch

PERSON = "user-0012"
NEIGHBOUR = "user-00123"
"""The first name is a prefix of the second."""

ACTIVITY = """
CREATE TABLE IF NOT EXISTS hot.user_activity (
    user_id text NOT NULL, activity_id text NOT NULL, ts timestamptz NOT NULL, action text NOT NULL, symbol text,
    details jsonb, ip text, session_id text, PRIMARY KEY (user_id, ts, activity_id)) PARTITION BY RANGE (ts);
"""
AUDIT_LOG = """
CREATE TABLE IF NOT EXISTS hot.audit_log (
    event_id text NOT NULL, ts timestamptz NOT NULL, user_id text, action text, details jsonb,
    PRIMARY KEY (ts, event_id)) PARTITION BY RANGE (ts);
"""
STATE = """
CREATE TABLE IF NOT EXISTS hot.positions (
    user_id text NOT NULL, symbol text NOT NULL, updated_at timestamptz NOT NULL, amount numeric,
    PRIMARY KEY (user_id, symbol));
"""


@dataclass(frozen=True)
class PersonalDatasets:
    """Stores with two datasets of personal data and a state table."""

    stores: Stores
    activity: Dataset
    audit_log: Dataset

    def world(self, dataset: Dataset) -> InstalledTable:
        return InstalledTable(self.stores, dataset)

    def insert(self, day: datetime, users: int = 50, each: int = 2, dataset: str = "user_activity") -> int:
        """Insert a day's rows for `users` users, including the person and the neighbour."""
        columns, values = {
            "user_activity": (
                "user_id, activity_id, ts, action, symbol, details, ip, session_id",
                """who, 'a' || n, %(day)s + n * interval '1 second', 'view', 'S' || n %% 7,
                   jsonb_build_object('by', who, 'n', n), '10.0.0.' || n %% 250, md5(who)""",
            ),
            "audit_log": (
                "event_id, ts, user_id, action, details",
                "'e' || n, %(day)s + n * interval '1 second', who, 'login', jsonb_build_object('actor', who)",
            ),
        }[dataset]
        statement = f"""INSERT INTO hot.{dataset} ({columns}) SELECT {values} FROM (
            SELECT CASE u WHEN 1 THEN %(neighbour)s WHEN 0 THEN %(person)s ELSE 'user-' || u END AS who,
                   u * %(each)s + k AS n
            FROM generate_series(0, %(users)s - 1) u, generate_series(0, %(each)s - 1) k) people
            ON CONFLICT DO NOTHING"""
        with self.stores.hot.transaction("insert", dataset) as connection:
            execute(connection, "SET LOCAL tiering.late = 'replace'")  # DO NOTHING cannot look into every tier
            given = {"day": day, "users": users, "each": each, "person": PERSON, "neighbour": NEIGHBOUR}
            return execute(connection, statement, given)

    def run(self, dataset: Dataset | None = None, rounds: int = 2) -> None:
        for _ in range(rounds):
            self.world(dataset or self.activity).run()

    def others(self) -> list[tuple[object, ...]]:
        """Return the sorted rows of all other users, from every tier."""
        return [row for row in self.everybody() if PERSON not in row]

    def everybody(self) -> list[tuple[object, ...]]:
        """Return the sorted rows of every tier, as tier-independent text."""
        rows = [(d.name, *map(_text, row)) for d in (self.activity, self.audit_log) for row in self.world(d).rows()]
        with self.stores.hot.transaction("read", "positions") as connection:
            rows += [("positions", *map(str, row)) for row in fetch(connection, "SELECT * FROM hot.positions")]
        return sorted(rows)

    def persons_rows(self) -> int:
        rows = [row for d in (self.activity, self.audit_log) for row in self.world(d).rows()]
        return sum(PERSON in row for row in rows)


@contextmanager
def open_people(
    settings: Settings, *, lock: bool = False, compress: bool = True, only: Collection[str] = ()
) -> Iterator[PersonalDatasets]:
    """Open stores on empty databases, with tiering enabled for the datasets of personal data.

    `only` limits the shipped policy to the named datasets.
    """
    policies = parse_policies(POLICIES.read_text(), str(POLICIES))
    changed = []
    for dataset in policies.datasets:
        if only and dataset.name not in only:
            continue
        if dataset.name == "user_activity" and compress:
            dataset = replace(dataset, policy=replace(dataset.policy, compression=Span(days=200)))
        if dataset.name in ("user_activity", "audit_log"):
            dataset = replace(dataset, state="moves", lock=lock and dataset.lock, suite="")
        changed.append(dataset)
    with open_stores(settings, replace(policies, datasets=tuple(changed))) as stores:
        install.install_schemas(stores)
        with stores.hot.transaction("create", "tables") as connection:
            for script in (ACTIVITY, AUDIT_LOG, STATE):
                execute(connection, script)
        people = PersonalDatasets(
            stores, *(lifecycle.require_dataset(stores, n) for n in ("user_activity", "audit_log"))
        )
        for dataset in (people.activity, people.audit_log):
            install.install_dataset(stores, dataset)
        yield people


def fill(people: PersonalDatasets, users: int = 50) -> None:
    """Put rows everywhere: hot, late, warm, compressed, cold, merged, staging and trash, and a state table."""
    for days in (0, 40, 300, 801, 802):
        people.insert(days_ago(days), users)
    for days in (0, 3):
        people.insert(days_ago(days), users, dataset="audit_log")
    people.run()
    people.run(people.audit_log, rounds=1)
    people.insert(days_ago(801), 3, each=400)  # late rows of a cold unit …
    people.insert(days_ago(40), 3, each=400)
    people.run(rounds=1)  # … merged: the old file waits in the trash
    people.insert(days_ago(802), 3, each=300)  # late rows that are not merged yet
    with people.stores.hot.transaction("insert", "positions") as connection:
        for who in (PERSON, NEIGHBOUR, "user-9"):
            execute(connection, "INSERT INTO hot.positions VALUES (%s, 'S1', %s, 10.5)", (who, NOW))


def _text(value: object) -> str:
    """Normalise a value, because PostgreSQL returns JSON as an object and the lake as text."""
    if isinstance(value, str) and value.startswith("{"):
        value = json.loads(value)
    if isinstance(value, datetime):
        return value.isoformat()
    return json.dumps(value, sort_keys=True) if isinstance(value, dict) else str(value)
