"""Errors that a decoder could make do not cancel in the fingerprint of a lake file."""

from __future__ import annotations

import hashlib
import io

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.lifecycle.few_datasets import SmallInstallation
from tests.support.setups.installation import NOW, days_ago


def rewrite(site, location, column, change):
    """Change a column of a lake file and record the file's new hash, as if the export had written it so."""
    bucket, key = location.removeprefix("s3://").split("/", 1)
    old = site.s3().get_object(Bucket=bucket, Key=key)["Body"].read()
    table = pq.read_table(io.BytesIO(old))
    at = table.schema.get_field_index(column)
    values = pa.array([change(value) for value in table[column].to_pylist()], table.field(at).type)
    file = io.BytesIO()
    pq.write_table(table.set_column(at, table.field(at), values), file, store_schema=False, write_statistics=False)
    # Zeros before the footer give the file the size that Iceberg has recorded.
    new = file.getvalue()
    footer = len(new) - 8 - int.from_bytes(new[-8:-4], "little")
    new = new[:footer] + bytes(len(old) - len(new)) + new[footer:]
    site.s3().put_object(Bucket=bucket, Key=key, Body=new)
    recorded = (hashlib.sha256(new).hexdigest(), location)
    site.sql("UPDATE tiering.unit SET sha256 = %s WHERE location = %s", recorded, "warm")


@pytest.mark.slow
def test_fsck_sees_two_scaled_prices_and_a_volume_with_swapped_halves(fresh_settings, tmp_path):
    site = SmallInstallation.on(fresh_settings, tmp_path)
    site.add_bars(NOW, 1)
    for days in range(800, 807):
        site.add_bars(days_ago(days), 2)
    site.move("market_bars", "hot-to-warm", "warm-to-cold")
    cold = site.sql("SELECT location FROM tiering.unit WHERE tier = 'cold' ORDER BY begin_at", database="warm")
    assert len(cold) == 7

    rewrite(site, cold[0][0], "volume", lambda volume: volume << 32)
    rewrite(site, cold[1][0], "amount", lambda amount: amount + 1)  # which every version sees
    for (location,) in cold[2:]:
        rewrite(site, location, "close", lambda price: price * 10_000)

    findings = site.tiering("fsck", "--deep", "--at", NOW, "--json").json["findings"]
    seen = [found["finding"].split(":")[0] for found in findings if found["code"] == "wrong_fingerprint"]
    assert sorted(seen) == ["column amount"] + ["column close"] * 5 + ["column volume"]
