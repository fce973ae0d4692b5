"""The policies that are deployed and run, each with the application's tables."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from datetime import UTC, datetime
from textwrap import dedent

import yaml

from tests.deployments.projects import PROJECT
from tests.suites.deployed.sources import Collection, Files, Table

HOT_AT = datetime(2024, 12, 15, 12, tzinfo=UTC)
"""The time of the newest row, and of the moves."""

WARM_AT = datetime(2024, 9, 15, 12, tzinfo=UTC)
COLD_TIMES = (datetime(2022, 1, 30, tzinfo=UTC), datetime(2022, 1, 31, tzinfo=UTC), datetime(2022, 2, 1, tzinfo=UTC))
"""Adjacent days and adjacent months, so that there is something to compact with either unit."""


@dataclass(frozen=True)
class Case:
    """A policy and its data.

    Attributes:
        sources: one for each dataset of the policy, parents first.
        tables: the SQL that the application has run before the installation.
        files: name → text of the files that the policy names.
        settings: the fixture that has its databases and buckets. Without one, `tiering up` starts servers.
        expired_at: a time that is past the retention; None if the policy keeps rows indefinitely.
        lake: `s3`, or `directory` or `azure`, with which it has no S3 setting.
    """

    policy: str
    sources: tuple[Table | Collection | Files, ...]
    tables: str = ""
    files: dict[str, str] = field(default_factory=dict)
    settings: str | None = "fresh_settings"
    expired_at: datetime | None = datetime(2010, 6, 15, tzinfo=UTC)
    lake: str = "s3"


def code_blocks(page, language):
    blocks = re.findall(rf"```{language}\b[^\n]*\n(.*?)```", (PROJECT / page).read_text(), re.DOTALL)
    return [dedent(block) for block in blocks]


def complete_policies(page):
    """List a page's examples that have datasets and define a class of theirs. The others are parts of a policy."""
    policies = []
    for block in code_blocks(page, "ya?ml"):
        document = yaml.safe_load(block)
        datasets = document["datasets"].values() if "datasets" in document else ()
        if any(dataset.get("class") in document for dataset in datasets):
            policies.append(block)
    return policies


def _create_statements(page):
    return "\n".join(re.findall(r"^CREATE [^;]*;", code_blocks(page, "sql")[0], re.MULTILINE))


FAMILY_TABLES = """
CREATE TABLE orders (id bigint PRIMARY KEY, created_at timestamp NOT NULL);
CREATE INDEX ON orders (created_at);
CREATE TABLE order_items (id bigint PRIMARY KEY, order_id bigint NOT NULL REFERENCES orders);
CREATE INDEX ON order_items (order_id);
"""
FAMILY = (
    Table("orders", "INSERT INTO orders VALUES (%(id)s, %(at)s AT TIME ZONE 'UTC')", "id, created_at"),
    Table("order_items", "INSERT INTO order_items VALUES (-%(id)s, %(id)s)", "order_id, orders_created_at"),
)
CLICKS = Collection("clicks", "userClicks", "createdAt")

SHOP_POLICY = """\
shop: {hot_to_warm: 1mo, compression: 2mo, warm_to_cold: 1y, retention: 10y}
datasets:
  partitioned: {class: shop, table: public.partitioned, time_column: ts, key: [id, ts], unit: 1mo}
  ordinary:
    {class: shop, table: public.ordinary, time_column: ts, key: [id], unit: 1mo, storage: {STANDARD_IA: 2y}}
  orders: {class: shop, table: public.orders, time_column: created_at, time_zone: UTC, key: [id], unit: 1mo}
  order_items: {parent: orders, table: public.order_items, key: [id]}
  clicks:
    {class: shop, collection: userClicks, time_column: createdAt, key: [_id], unit: 1d, late: accept,
     overrides: {compression: never}}
"""
SHOP_TABLES = f"""{FAMILY_TABLES}
CREATE TABLE ordinary (id bigint PRIMARY KEY, ts timestamptz NOT NULL);
CREATE INDEX ON ordinary (ts);
CREATE TABLE keyless (id bigint, ts timestamptz NOT NULL);
CREATE INDEX ON keyless (ts);
CREATE TABLE partitioned (id bigint, ts timestamptz, PRIMARY KEY (id, ts)) PARTITION BY RANGE (ts);
CREATE TABLE part_2010 PARTITION OF partitioned FOR VALUES FROM ('2010-01-01Z') TO ('2011-01-01Z');
CREATE TABLE part_2022_01 PARTITION OF partitioned FOR VALUES FROM ('2022-01-01Z') TO ('2022-02-01Z');
CREATE TABLE part_2022_02 PARTITION OF partitioned FOR VALUES FROM ('2022-02-01Z') TO ('2022-03-01Z');
CREATE TABLE part_2024_09 PARTITION OF partitioned FOR VALUES FROM ('2024-09-01Z') TO ('2024-10-01Z');
CREATE TABLE part_2024_12 PARTITION OF partitioned FOR VALUES FROM ('2024-12-01Z') TO ('2025-01-01Z');
"""
SHOP_SOURCES = (
    Table("partitioned", "INSERT INTO partitioned VALUES (%(id)s, %(at)s)"),
    Table("ordinary", "INSERT INTO ordinary VALUES (%(id)s, %(at)s)"),
    *FAMILY,
    CLICKS,
)
KEYLESS_AND_FILES = """\
  keyless: {class: shop, table: public.keyless, time_column: ts, append_only: true, unit: 1mo}
  invoices:
    class: shop
    hot: s3
    warm: s3
    time_column: created_at
    key: [created_at, key]
    unit: 1d
    prefix: invoices/
    storage: {STANDARD_IA: 2y}
    overrides: {hot_to_warm: never, compression: never, warm_to_cold: never}
"""
PHYSICAL_BACKUPS = """\
backup_strategy:
  postgresql: {full: daily 02:00 UTC, incremental: every 4h, log: continuous, retention: 1d}
  mongodb: {full: daily 03:00 UTC, log: continuous, retention: 1d}
  lake: {full: every 1h, retention: 1h}
disaster_recovery:
  tiers:
    1: {components: [postgresql_primary, mongodb, archival_data, batch_jobs], rto: 1d, rpo: 1d}
"""
LOGICAL_BACKUPS = """\
backup_strategy:
  postgresql: {method: logical, full: every 4h, test_restore: every 12h, retention: 1d}
  lake: {full: every 1h, retention: 1h}
disaster_recovery:
  tiers:
    1: {components: [postgresql_primary, archival_data], rto: 1d, rpo: 1d}
"""

TUTORIAL = "docs/handbook/first-table.md"
EXISTING_TABLES = "docs/reference/tables.md"
OWN_POLICY = "docs/reference/policies.md"
MOVE_WHEN = "docs/optional/move-when.md"
DJANGO = "docs/optional/django.md"
DJANGO_TABLES = """
CREATE TABLE shop_order (id bigint GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY, created_at timestamptz NOT NULL);
CREATE INDEX ON shop_order (created_at);
"""

CASES = {
    "one-database-physical-backups": Case(
        SHOP_POLICY + KEYLESS_AND_FILES + PHYSICAL_BACKUPS,
        (*SHOP_SOURCES, Table("keyless", "INSERT INTO keyless VALUES (%(id)s, %(at)s)", copies=2), Files("invoices")),
        SHOP_TABLES,
        settings=None,
    ),
    "two-databases-logical-backups": Case(
        SHOP_POLICY + LOGICAL_BACKUPS, SHOP_SOURCES, SHOP_TABLES, settings="fresh_two_database_settings"
    ),
    **{
        lake: Case(SHOP_POLICY.replace(", storage: {STANDARD_IA: 2y}", ""), SHOP_SOURCES, SHOP_TABLES, lake=lake)
        for lake in ("directory", "azure")
    },
    "manual-tutorial": Case(
        complete_policies(TUTORIAL)[0],
        (Table("orders", "INSERT INTO orders VALUES (%(id)s, 'u-1', 1, 10, %(at)s)", "id, created_at"), FAMILY[1]),
        _create_statements(TUTORIAL),
        expired_at=None,
    ),
    "manual-existing-tables": Case(complete_policies(EXISTING_TABLES)[0], (*FAMILY, CLICKS), FAMILY_TABLES),
    "manual-own-policy": Case(
        complete_policies(OWN_POLICY)[0],
        (Table("readings", "INSERT INTO hot.readings VALUES (%(id)s, %(at)s)", "sensor, ts"),),
        files={"readings.sql": _create_statements(OWN_POLICY)},
    ),
    "manual-move-when": Case(
        complete_policies(MOVE_WHEN)[0],
        # The orders of WARM_AT are due, but have to wait.
        (
            Table(
                "orders",
                "INSERT INTO orders VALUES (%(id)s, CASE WHEN %(at)s < '2024-01-01Z' THEN 'closed' END, %(at)s)",
                "id, created_at",
            ),
            FAMILY[1],
        ),
        _create_statements(MOVE_WHEN),
        expired_at=None,
    ),
    "manual-django": Case(
        complete_policies(DJANGO)[0],
        (Table("orders", "INSERT INTO shop_order VALUES (%(id)s, %(at)s)", "id, created_at"),),
        DJANGO_TABLES,
        expired_at=None,
    ),
}

IDLE_CASE = Case(
    """\
shop: {warm_to_cold: 3mo, retention: 1y}
datasets:
  orders: {class: shop, table: public.orders, time_column: created_at, time_zone: UTC, key: [id], unit: 1mo}
  order_items: {parent: orders, table: public.order_items, key: [id]}
""",
    FAMILY,
    FAMILY_TABLES,
    expired_at=COLD_TIMES[0],
)
"""Tables whose only rows are years old, so that the steps of the other cases do not apply."""
