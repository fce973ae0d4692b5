"""Damage that a bucket does not notice, and an owner's table to inflict it on."""

from __future__ import annotations

import io
from datetime import timedelta

import pyarrow.parquet as pq

from tests.support.setups.installation import NOW, Installation

POLICY = """
history: {warm_to_cold: 6mo, retention: 1000y}
datasets:
  visits: {class: history, table: public.visits, time_column: seen_at, key: [id], unit: 1mo, subject: person}
"""
LAKE_BACKUPS = "backup_strategy: {lake: {full: every 1h, retention: 30d}}"
ROWS = 600
TOTALS = "SELECT count(*), sum(amount::numeric(18, 12))::text FROM visits"


def install(settings, directory, more_policy="", cold_months=2):
    """Tier a table with one or two cold months of 200 rows each. The other rows stay."""
    site = Installation.configured(settings, directory)
    set_policy(site, more_policy)
    site.sql("CREATE TABLE visits (id int PRIMARY KEY, person text, seen_at timestamptz NOT NULL, amount float8)")
    site.sql("CREATE INDEX ON visits (seen_at)")
    site.sql(
        """INSERT INTO visits SELECT n, 'user-' || n %% 10, (ARRAY['2025-01-10Z', %s, %s])[n %% 3 + 1],
                                     100 * abs(sin(n)) FROM generate_series(1, %s) n""",
        ("2025-02-10Z" if cold_months == 2 else NOW, NOW, ROWS),
    )
    site.ok("install", "--at", NOW)
    site.move("visits", "warm-to-cold")
    return site


def set_policy(site, more_policy):
    (site.directory / "deployments" / "policies.yaml").write_text(POLICY + more_policy)


def totals(site):
    return site.ok("query", TOTALS, "--json").json["rows"][0]


def sweep(site, days):
    """Sweep that many days after the last move."""
    [(moved_at,)] = site.sql("SELECT max(trashed_at) FROM tiering.trash")
    return site.ok("sweep", "--at", moved_at + timedelta(days=days), "--json")


def reconcile(site, *options):
    return site.tiering("reconcile", "--at", NOW, "--json", *options)


def read(site, key):
    return site.s3().get_object(Bucket=site.setting("lake_bucket"), Key=key)["Body"].read()


def flip_bit(site, key, column="amount", *, keeps_version=False):
    """Change one bit in a column's values, or in the first page header, and keep the object's size and metadata."""
    where = {"Bucket": site.setting("lake_bucket"), "Key": key}
    data = bytearray(read(site, key))
    file = pq.ParquetFile(io.BytesIO(data))
    if column:
        chunk = file.metadata.row_group(0).column(file.schema_arrow.names.index(column))
        data[chunk.data_page_offset + chunk.total_compressed_size // 2] ^= 0x40
    else:
        data[4] ^= 0x08
    metadata = site.s3().head_object(**where)["Metadata"]
    if not keeps_version:
        site.destroy_object(key)
    site.s3().put_object(**where, Body=bytes(data), Metadata=metadata)
