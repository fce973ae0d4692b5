"""The README's trial on arm64. `make arm64` runs this file, and gives it an arm64 Python in ARM64_PYTHON.

If this machine is not arm64 itself, each architecture moves the rows once, and the other one verifies them.
"""

import hashlib
import json
import os
import platform
import subprocess
import sys
from contextlib import closing

import psycopg2
import pytest

ARM64 = os.environ["ARM64_PYTHON"]
PAIRS = {"arm64 writes": (ARM64, sys.executable)}
if platform.machine() not in ("aarch64", "arm64"):
    PAIRS["arm64 reads"] = (sys.executable, ARM64)

ORDERS = """
CREATE TABLE orders (id bigint PRIMARY KEY, total numeric(12, 2), weight float8, share real, amount smallint,
                     is_paid boolean, note text, photo bytea, token uuid, due date, created_at timestamptz NOT NULL);
CREATE INDEX ON orders (created_at);
INSERT INTO orders
SELECT n * 3000000007 - 4000000000000, (n - 900) * 1.25, CASE n % 97 WHEN 0 THEN 'NaN' ELSE (n - 500) / 8::float8 END,
       n / -4.0, n - 1500, n % 3 = 0, CASE WHEN n % 7 > 0 THEN '冷 é ' || md5(n::text) END, sha256(n::text::bytea),
       md5(n::text)::uuid, date '1969-01-01' + n, timestamptz '2024-01-01Z' + n * interval '29 minutes 0.000001 seconds'
FROM generate_series(1, 2900) n;
CREATE TABLE plain AS TABLE orders;
"""
CHECKSUMS_OF_X86_64 = "6d763858a28a376d"
"""A digest of the column checksums that x86-64 records for these rows. A real arm64 machine has no other witness."""


def test_the_interpreter_is_arm64():
    machine = subprocess.check_output([ARM64, "-c", "import platform; print(platform.machine())"], text=True)
    assert machine.strip() in ("aarch64", "arm64")


@pytest.mark.parametrize(("writer", "reader"), PAIRS.values(), ids=PAIRS)
def test_what_one_architecture_moves_the_other_verifies_and_moves_back(fresh_settings, tmp_path, writer, reader):
    url = fresh_settings.hot_pg_url.get_secret_value()
    variables = {name: value for name, value in os.environ.items() if not name.startswith("TIERING_")}
    variables["TIERING_HOT_PG_URL"] = url

    def tiering(python, *words):
        done = subprocess.run([python, "-m", "tiering.cli", *words], cwd=tmp_path, env=variables, capture_output=True)
        assert done.returncode == 0, (python, words, done.stdout.decode(), done.stderr.decode())
        return done.stdout

    def sql(statement):
        with closing(psycopg2.connect(url)) as connection, connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall() if cursor.description else None

    sql(ORDERS)
    tiering(writer, "init", "orders", "--older-than", "90d")
    tiering(writer, "run", "--yes")
    assert sql("SELECT id FROM orders") == []
    checksums = sql("SELECT fingerprint -> 'columns' FROM tiering.unit WHERE tier = 'cold' ORDER BY begin_at")
    assert hashlib.sha256(json.dumps(checksums).encode()).hexdigest()[:16] == CHECKSUMS_OF_X86_64, checksums

    tiering(reader, "fsck", "--deep")
    query = "SELECT id, note, amount, is_paid FROM {} ORDER BY id"
    rows = json.loads(tiering(reader, "query", query.format("orders"), "--json"))["rows"]
    assert list(map(tuple, rows)) == sql(query.format("plain"))
    tiering(reader, "untier", "orders")
    assert sql("SELECT o::text FROM orders o ORDER BY id") == sql("SELECT p::text FROM plain p ORDER BY id")
