"""Rows of any width are queried and exported in bounded memory, in every tier and engine."""

import json
import random
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.lake_service.slices import VALUES, SlicedTable
from tests.support.memory import PEAK_MB_MAX, peak_mb, run_in_bounded_memory
from tests.support.seeds import choose_seed
from tests.support.setups.installation import NOW
from tiering.query.memory import default_limit_bytes
from tiering.query.stores.duck import duckdb_connection
from tiering.query.stores.streaming import stream_result

BODY = "repeat(md5(n::text), CASE WHEN n > 3000 OR n % 100 = 0 THEN 250000 WHEN n % 2 = 0 THEN 640 ELSE 1 END)"
SUM = "SELECT count(*), sum(length(body)) FROM {} WHERE id % 2 = 0 OR body = ''"


@pytest.fixture(scope="module")
def site(module_settings, tmp_path_factory):
    """30 rows of 8 MB are cold among shorter ones, and 10 are hot."""
    site = SlicedTable.create(module_settings, tmp_path_factory.mktemp("wide"), "body text COMPRESSION lz4", BODY, 3000)
    site.sql("INSERT INTO twin SELECT * FROM t")
    site.expected = site.sql(SUM.format("twin").replace("length", "octet_length"))
    return site


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["duckdb", "postgres"])
def test_sum_has_bounded_memory(site, engine):
    output = run_in_bounded_memory(site, "query", SUM.format("t"), "--engine", engine, "--json")
    assert [tuple(map(int, row)) for row in json.loads(output)["rows"]] == site.expected


@pytest.mark.slow
def test_export_has_bounded_memory(site):
    run_in_bounded_memory(site, "query", "SELECT id, body FROM t; -- all", "--out", "rows.parquet")
    with duckdb_connection() as engine:
        assert engine.execute(SUM.format(f"'{site.directory}/rows.parquet'")).fetchall() == site.expected


@pytest.mark.slow
def test_live_view_fetches_few_long_rows_at_once(site):
    with site.served(), site.session() as cursor:
        cursor.execute("SELECT ftoptions FROM pg_foreign_table WHERE ftrelid::regclass::text ~ '^tiering_cold..t 2'")
        assert [options[-1] for (options,) in cursor] == ["fetch_size=9"] * 2
        cursor.execute(SUM.format("live.t").replace("length", "octet_length"))
        assert cursor.fetchall() == site.expected
        print(backend_mb := peak_mb(Path(f"/proc/{cursor.connection.info.backend_pid}/status").read_text()))
        assert backend_mb < PEAK_MB_MAX


@pytest.mark.slow
def test_out_of_memory_names_the_remedies(site):
    error = " ".join(site.tiering("query", SUM.format("t"), "--memory", "6MB").err.split())
    assert "--memory" in error
    assert "tiering compact" in error


@pytest.mark.slow
def test_export_keeps_order_and_names(site):
    statement = "SELECT range AS n, repeat('x', range % 300) AS n FROM range(300000) ORDER BY hash(range)"
    site.ok("query", statement, "--engine", "duckdb", "--out", "sorted.parquet")
    with duckdb_connection() as engine:
        assert pq.ParquetFile(site.directory / "sorted.parquet").read() == engine.execute(statement).to_arrow_table()


@pytest.mark.slow
def test_longest_value_and_every_type_beside_it(fresh_settings, tmp_path):
    """A hot row of 64 MiB sends the rows that follow it through a scratch file."""
    columns = "".join(f", c{number} {kind}" for number, kind in enumerate(VALUES))
    values = "".join(
        f", (ARRAY[{', '.join(f'$v${text}$v$' for text in texts)}])[n % 6]::{kind}" for kind, texts in VALUES.items()
    )
    body = "repeat(md5(n::text), CASE WHEN n IN (1, 3) THEN 2 << 20 ELSE 1 END)"
    site = SlicedTable.create(fresh_settings, tmp_path, f"body text COMPRESSION lz4{columns}", body + values, 2)
    names = ", ".join(f"c{number}" for number in range(len(VALUES)))
    select = f"SELECT {names} FROM t WHERE t.at = '{NOW}' AND {{}} ORDER BY id"
    in_table, in_file = (site.ok("query", select.format(test), "--json").out for test in ("true", "body <> ''"))
    assert in_file == in_table
    for engine in ("duckdb", "postgres"):
        statement = "SELECT count(*) FROM t WHERE bit_length(body) = 8 * (64 << 20)"
        assert site.ok("query", statement, "--engine", engine, "--json").json["rows"] == [[2]]
    with site.served():
        assert site.sql("SELECT max(octet_length(body)) FROM slice.cold") == [(64 << 20,)]


def test_streamed_batches_are_bounded_whatever_the_order_of_widths():
    lengths = [None, *[3] * 9000, *[1_000_000] * 12, *[20_000] * 300]
    lengths += random.Random(choose_seed()).sample(lengths, 3000)
    with duckdb_connection(threads=1) as engine:
        engine.register("lengths", pa.table({"n": lengths}))
        select = "SELECT n, repeat('x', n) AS text, [n] AS list, array_value(n) AS fixed FROM lengths"
        batches = list(stream_result(engine, select))
        assert max(batch.nbytes for batch in batches) < 3_500_000
        assert pa.Table.from_batches(batches) == engine.execute(select).to_arrow_table()
        assert [batch.shape for batch in stream_result(engine, f"{select} WHERE n < ?", [0])] == [(0, 4)]


@pytest.mark.parametrize(
    ("membership", "files", "limit"),
    [
        ("0::/a/b", {"a/memory.max": 2_400_000_000, "a/b/memory.max": "max"}, 600_000_000),
        ("0::/", {"memory.max": 2_400_000_000, "memory.high": 1_500_000_000}, 512_000_000),
        ("3:cpu:/\n2:memory:/docker/a:b\n0::/", {"memory/memory.limit_in_bytes": 600_000_000}, 300_000_000),
        ("2:memory:/", {"memory/memory.limit_in_bytes": 2**63 - 4096}, None),
    ],
)
def test_default_memory_limit_follows_the_cgroup(tmp_path, membership, files, limit):
    machine_limit = default_limit_bytes(tmp_path)
    for name, value in {"proc/self/cgroup": membership, **{f"sys/fs/cgroup/{n}": v for n, v in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{value}\n")
    assert default_limit_bytes(tmp_path) == (limit or machine_limit)
