"""A lake with a table of bars, and its catalog as other programs open it."""

from __future__ import annotations

import hashlib
import io
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import psycopg2
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyiceberg.catalog.sql import SqlCatalog

from tiering.model import Column, Kind, Span
from tiering.settings import Settings
from tiering.stores.arrow.types import arrow_schema
from tiering.stores.lake.file import LakeFile
from tiering.stores.lake.tables import IcebergLake
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.postgres.connection import Postgres

DAY = Span(days=1)
BARS = (
    Column("symbol", "text", Kind.TEXT, field_id=1, nullable=False),
    Column("ts", "timestamp with time zone", Kind.TIMESTAMPTZ, field_id=2, nullable=False),
    Column("close", "numeric(18,8)", Kind.DECIMAL, 18, 8, field_id=4),
    Column("volume", "integer", Kind.INT4, field_id=7),
)
BEGIN = datetime(2024, 1, 5, tzinfo=UTC)


@dataclass(frozen=True)
class LakeWithTable:
    """A lake with one empty table, and helpers for tests."""

    lake: IcebergLake
    objects: S3Objects
    settings: Settings

    def another_lake(self) -> IcebergLake:
        """Open the same lake as another process would, with nothing cached."""
        return open_lake(self.settings)

    def connect(self) -> Any:
        return psycopg2.connect(self.settings.warm_pg_url.get_secret_value())

    def write(
        self,
        rows: list[dict[str, Any]],
        columns: tuple[Column, ...] = BARS,
        dataset: str = "bars",
        group_rows: int | None = None,
    ) -> LakeFile:
        file = io.BytesIO()
        made = pa.Table.from_pylist(rows, schema=arrow_schema(columns))
        pq.write_table(made, file, compression="zstd", row_group_size=group_rows)
        data = file.getvalue()
        key = f"lake/{dataset}/{uuid.uuid4().hex}.parquet"
        self.objects.put_new(key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())
        return LakeFile(self.objects.location(key), len(data), len(rows))

    def bars(self, begin: datetime = BEGIN, count: int = 10) -> LakeFile:
        return self.write(bar_rows(begin, count))

    def publish(self, *files: LakeFile) -> None:
        self.lake.publish(self.lake.stage("bars", add=files))


def bar_rows(begin: datetime, count: int) -> list[dict[str, Any]]:
    return [
        {"symbol": f"S{n}", "ts": begin + timedelta(seconds=n), "close": Decimal(n) / 8, "volume": n}
        for n in range(count)
    ]


def open_lake(settings: Settings) -> IcebergLake:
    keys = settings.s3_access_key, settings.s3_secret_key
    return IcebergLake(
        Postgres(settings.warm_pg_url, "lake catalog"),
        S3Objects(settings.s3_url, settings.lake_bucket, *keys, settings.s3_region),
    )


@pytest.fixture
def bench(fresh_settings: Settings) -> Iterator[LakeWithTable]:
    keys = fresh_settings.s3_access_key, fresh_settings.s3_secret_key
    objects = S3Objects(fresh_settings.s3_url, fresh_settings.lake_bucket, *keys, fresh_settings.s3_region)
    lake = open_lake(fresh_settings)
    lake.ensure_table("bars", BARS, DAY, "ts")
    yield LakeWithTable(lake, objects, fresh_settings)
    lake.close()


def outside_catalog(settings: Settings) -> SqlCatalog:
    """Open the catalog as an ordinary pyiceberg user would."""
    url = settings.warm_pg_url.get_secret_value().replace("postgresql://", "postgresql+psycopg2://")
    properties = {
        "uri": f"{url}{'&' if '?' in url else '?'}options=-csearch_path%3Dtiering",
        "s3.endpoint": settings.s3_url,
        "s3.access-key-id": settings.s3_access_key.get_secret_value(),
        "s3.secret-access-key": settings.s3_secret_key.get_secret_value(),
        "s3.region": settings.s3_region,
    }
    return SqlCatalog("tiering", **properties)


def scanned(settings: Settings, dataset: str = "bars") -> pa.Table:
    return outside_catalog(settings).load_table(("lake", dataset)).scan().to_arrow()
