"""A large installation for the pages: 16 datasets of 3,650 daily units.

The hot units are real partitions and documents. Older ones exist only in the ledger, which is all that the pages read.
"""

from __future__ import annotations

from contextlib import closing
from datetime import datetime, timedelta
from pathlib import Path

import yaml
from pymongo import MongoClient

from tiering.context import load_policies
from tiering.lifecycle import install
from tiering.model import Dataset, Form
from tiering.settings import Settings
from tiering.stores.opening import Stores, open_stores
from tiering.stores.postgres.connection import execute

UNITS = 3650
HOT_UNITS = 7
DAY = timedelta(days=1)
TABLES = ("trades", "quotes", "orders", "payments", "page_views", "sessions", "audit_events", "api_calls")
TABLES += ("sensor_readings", "shipments", "invoices", "searches")
COLLECTIONS = ("articles", "posts", "reviews", "messages")
ORDINARY = "invoices"
"""An unpartitioned table of the owner's."""
CLASSES = {"market": (730, 3650), "business": (365, 3650), "telemetry": (90, 2555)}
"""The ages in days at which each class becomes cold and expires."""

_MOVED = """
INSERT INTO tiering.unit (dataset, begin_at, end_at, generation, tier, location, is_compressed, row_count, size_bytes,
                          fingerprint)
SELECT %(name)s, day, day + interval '1 day', 1,
       CASE WHEN age <= %(cold)s THEN 'warm' WHEN age <= %(expired)s THEN 'cold' ELSE 'expired' END,
       'somewhere/' || age, age > 30, rows,
       rows * CASE WHEN age <= 30 THEN 160 WHEN age <= %(cold)s THEN 40 ELSE 22 END,
       jsonb_build_object('rows', rows, 'columns', array_fill('["column", 1, "0123456789abcdef"]'::jsonb, ARRAY[11]))
FROM unnest(%(ages)s) age,
     LATERAL (SELECT %(today)s - age * interval '1 day', %(rows)s * 2000::bigint / (2000 + age)) u(day, rows)
"""


def lay_out(
    settings: Settings,
    directory: Path,
    now: datetime,
    names: tuple[str, ...] = TABLES + COLLECTIONS,
    **sections: object,
) -> Settings:
    """Write a policy file with these further sections, fill the stores, and return the settings that use the file."""
    policy = {
        name: {"hot_to_warm": "7d", "compression": "30d", "warm_to_cold": f"{cold}d", "retention": f"{expired}d"}
        for name, (cold, expired) in CLASSES.items()
    }
    documents = {"hot": "mongodb", "warm": "mongodb", "key": ["ts", "_id"], "overrides": {"compression": "–"}}
    datasets = {
        name: {"class": list(CLASSES)[at // 2 % 3], "time_column": "ts", "key": ["id", "ts"], "unit": "1d"}
        | (documents if name in COLLECTIONS else {})
        | ({"table": f"public.{name}"} if name == ORDINARY else {})
        for at, name in enumerate(names)
    }
    prices = {"gib_month": {"hot": 0.25, "warm": 0.115, "STANDARD": 0.023}}
    file = directory / "decade.yaml"
    file.write_text(yaml.safe_dump({**policy, "prices": prices, "datasets": datasets, **sections}, sort_keys=False))
    today = now.replace(hour=0, minute=0, second=0, microsecond=0)
    with open_stores(settings, load_policies(file)) as stores:
        install.install_schemas(stores)
        for at, dataset in enumerate(stores.policies.datasets):
            _fill_hot(stores, dataset, [today - age * DAY for age in range(HOT_UNITS)])
            # Every fifth dataset has a gap of 40 days, and the second one also has no data at weekends.
            ages = [age for age in range(HOT_UNITS, 2 * UNITS) if at % 5 != 1 or not 0 <= age - 200 * at - 900 < 40]
            ages = [age for age in ages if at != 1 or age % 7 < 5][: UNITS - HOT_UNITS]
            cold, expired = CLASSES[dataset.policy.name]
            values = {"name": dataset.name, "today": today, "ages": ages, "rows": 4_000_000 // (1 + at * 7 % 16)}
            with stores.warm.transaction("fill", "the ledger") as connection:
                execute(connection, _MOVED, values | {"cold": cold, "expired": expired})
        with closing(stores.warm.connect()) as connection:
            connection.autocommit = True
            execute(connection, "VACUUM ANALYZE")  # or autovacuum changes the sizes during a test
    return settings.model_copy(update={"policies": file})


def _fill_hot(stores: Stores, dataset: Dataset, days: list[datetime]) -> None:
    if dataset.form is Form.DOCUMENTS:
        install.install_dataset(stores, dataset)
        with MongoClient(stores.hot_documents.url.get_secret_value()) as client:
            client.get_default_database()[dataset.name].insert_many({"ts": day} for day in days for _ in range(100))
        return
    with stores.hot.transaction("create", dataset.name) as connection:
        columns = "id bigint, ts timestamptz, PRIMARY KEY (id, ts)"
        more = f"; CREATE INDEX ON {dataset.table} (ts)" if dataset.table else "PARTITION BY RANGE (ts)"
        execute(connection, f"CREATE TABLE {dataset.hot_table} ({columns}) {more}")
    install.install_dataset(stores, dataset)
    if not dataset.table:
        install.create_units(stores, dataset, [(day, day + DAY) for day in days])
    with stores.hot.transaction("fill", dataset.name) as connection:
        rows = "SELECT id, day FROM generate_series(1, 1000) id, unnest(%s) day"
        execute(connection, f"INSERT INTO {dataset.hot_table} {rows}", (days,))
