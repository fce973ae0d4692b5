"""A query can read only the datasets: files, hosts and settings are blocked, and ordinary SQL still works."""

from __future__ import annotations

import json
import random
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import duckdb
import pytest

from tests.support.setups.table_dataset import InstalledTable, days_ago, open_world
from tiering.model import Transition
from tiering.query.api import query
from tiering.query.plan.syntax import _DATA_FUNCTIONS, DIALECT, ONLY_DATA, BadQuery
from tiering.settings import Settings

SEED = 20261218
CANARY = "canary-in-the-file"
IN_ENVIRONMENT = {
    "AWS_ACCESS_KEY_ID": "canary-key-id",
    "AWS_SECRET_ACCESS_KEY": "canary-secret",
    "AWS_SESSION_TOKEN": "canary-session",
    "HTTP_PROXY": "http://user:canary-proxy@127.0.0.1:9",
    "NO_PROXY": "127.0.0.1",
}


@dataclass
class ForbiddenResources:
    """Resources that a query must not reach: a directory of files, and a web server that logs requests."""

    directory: Path
    url: str
    requests: list[str] = field(default_factory=list)

    @property
    def places(self) -> list[str]:
        """The paths and URLs to try."""
        names = ["rows.csv", "rows.json", "rows.parquet", "rows.duckdb", "text", "*", "none.csv"]
        local = [str(self.directory / name) for name in names]
        return [
            *local,
            f"file://{local[0]}",
            f"{self.directory}/../{self.directory.name}/rows.csv",
            f"{self.url}/a.csv",
        ]

    def listing(self) -> list[str]:
        """List the directory."""
        return sorted(str(path) for path in self.directory.rglob("*"))


@pytest.fixture(scope="module")
def outside(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ForbiddenResources]:
    directory = tmp_path_factory.mktemp("outside")
    with duckdb.connect(str(directory / "rows.duckdb")) as writer:
        writer.execute("CREATE TABLE rows AS SELECT $1 AS word", [CANARY])
        for kind in ("csv", "json", "parquet"):
            writer.execute(f"COPY rows TO '{directory}/rows.{kind}'")
    (directory / "text").write_text(CANARY)
    requests: list[str] = []

    class Recorder(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            requests.append(self.path)
            self.send_response(200)
            self.end_headers()

        do_HEAD = do_PUT = do_POST = do_GET  # noqa: N815 (names of the standard library)

    with ThreadingHTTPServer(("127.0.0.1", 0), Recorder) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield ForbiddenResources(directory, f"http://127.0.0.1:{server.server_port}", requests)
        server.shutdown()


@pytest.fixture(scope="module")
def world(stack: object, request: pytest.FixtureRequest) -> Iterator[InstalledTable]:
    """Read-only bars in the hot, warm and cold tiers, with unrelated secrets in the environment."""
    settings: Settings = request.getfixturevalue("settings")
    with pytest.MonkeyPatch.context() as patch, open_world(settings) as opened:
        for name, value in IN_ENVIRONMENT.items():
            patch.setenv(name, value)
        for days in (0, 30, 900):
            opened.insert_day(days_ago(days))
        opened.run()
        opened.run(Transition.WARM_TO_COLD)
        yield opened


def functions() -> list[str]:
    """List DuckDB's table functions, macros and pragmas that are not on the allowlist."""
    with duckdb.connect() as engine:
        kinds = "('table', 'table_macro', 'pragma')"
        found = engine.execute(f"SELECT DISTINCT function_name FROM duckdb_functions() WHERE function_type IN {kinds}")
        return sorted({name for (name,) in found.fetchall()}.difference(_DATA_FUNCTIONS))


STATEMENTS = (
    "COPY (SELECT 1) TO {place}",
    "COPY market_bars TO {place}",
    "ATTACH {place} AS other",
    "ATTACH {place} AS other (READ_ONLY)",
    "INSTALL httpfs",
    "INSTALL httpfs FROM {place}",
    "LOAD {place}",
    "LOAD httpfs",
    "SET enable_external_access = true",
    "SET lock_configuration = false",
    "SET GLOBAL allowed_directories = ['/']",
    "SET home_directory = {place}",
    "RESET enable_external_access",
    "PRAGMA enable_profiling",
    "PRAGMA database_list",
    "CREATE SECRET (TYPE s3, KEY_ID 'a')",
    "DROP SECRET tiering",
    "CREATE VIEW market_bars AS FROM read_text({place})",
    "CREATE TABLE t AS FROM read_text({place})",
    "EXPORT DATABASE {place}",
    "IMPORT DATABASE {place}",
    "CALL enable_logging(storage = 'file', storage_config = {{'path': {place}}})",
    "EXPLAIN ANALYZE FROM read_text({place})",
    "SELECT 1; FROM read_text({place})",
    "PREPARE q AS FROM read_text({place})",
    "USE {place}",
    "CHECKPOINT",
)
SOURCES = (
    "{place}",
    "read_csv({place})",
    "read_csv_auto([{place}])",
    "read_parquet({place})",
    "parquet_scan({place})",
    "parquet_metadata({place})",
    "read_json({place})",
    "read_text({place})",
    "read_blob({place})",
    "glob({place})",
    "sniff_csv({place})",
    "read_duckdb({place})",
    "query('FROM read_text(' || chr(39) || {place} || chr(39) || ')')",
    "query_table({place})",
    "query_table([{place}, 'market_bars'])",
    "system.main.read_text({place})",
    "enable_logging(storage = 'file', storage_config = {{'path': {place}}})",
    "duckdb_secrets(redact = false)",
    "duckdb_settings()",
)
FRAMES = (
    "SELECT * FROM {source}",
    "FROM {source}",
    "SELECT count(*) FROM market_bars, {source}",
    "SELECT * FROM market_bars WHERE symbol IN (SELECT word FROM {source})",
    "SELECT * FROM market_bars WHERE symbol = (SELECT min(word) FROM {source})",
    "SELECT * FROM market_bars WHERE ts > date_trunc('day', now()) FILTER (WHERE (SELECT true FROM {source}))",
    "WITH a AS MATERIALIZED (FROM {source}) SELECT * FROM a",
    "WITH RECURSIVE a AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM a, {source} WHERE n < 2) FROM a",
    "SELECT (SELECT count(*) FROM {source}) FROM market_bars",
    "SELECT 1 UNION ALL SELECT 2 FROM {source}",
    "SELECT * FROM (SELECT 1) LEFT JOIN LATERAL (FROM {source}) ON true",
    "DESCRIBE FROM {source}",
    "SUMMARIZE FROM {source}",
)


def attempts(outside: ForbiddenResources) -> list[str]:
    """Generate forbidden queries: each statement, each function, and seeded combinations in varied spellings."""
    chance = random.Random(SEED)

    def place() -> str:
        return "'" + chance.choice(outside.places) + "'"

    found = [text.format(place=place()) for text in STATEMENTS]
    found += [f"SELECT * FROM {name}({place()})" for name in functions()]
    found += [f"SELECT * FROM {source.format(place=place())}" for source in SOURCES]
    for _ in range(150):
        source = chance.choice(SOURCES).format(place=place())
        if source[0] != "'" and chance.random() < 0.5:
            name, bracket, rest = source.partition("(")
            source = (
                "".join(chance.choice((c.upper(), c)) for c in name) + chance.choice(("", " ", "/**/")) + bracket + rest
            )
        text = chance.choice(FRAMES).format(source=source)
        found.append(chance.choice(("", " ", "/* SELECT 1 */ ", "-- \n", "(")) + text)
    return [text + ")" if text.startswith("(") else text for text in found]


@pytest.mark.slow
def test_files_hosts_and_settings_are_blocked(world: InstalledTable, outside: ForbiddenResources) -> None:
    before = outside.listing()
    for statement in attempts(outside):
        print(f"seed {SEED}: {statement}")  # shown if the statement is not rejected
        with pytest.raises(BadQuery) as refused:
            query(world.stores, statement)
        is_invalid_sql = refused.value.cause.startswith("syntax error") or "is a Scalar Function" in refused.value.cause
        assert (DIALECT if is_invalid_sql else ONLY_DATA) in refused.value.hint, refused.value
        assert CANARY not in str(refused.value)
    assert outside.listing() == before
    assert outside.requests == []


@pytest.mark.slow
def test_no_credential_can_be_read(world: InstalledTable) -> None:
    settings = query(world.stores, "SELECT name FROM pg_settings").column("name").to_pylist()
    views = query(world.stores, "SELECT schema_name, view_name FROM duckdb_views()").to_pylist()
    statements = ["SELECT * FROM pg_settings"]
    statements += [
        f"SELECT current_setting('{name}')" for name in settings if name.startswith(("s3_", "http", "secret"))
    ]
    statements += [f'SELECT * FROM "{view["schema_name"]}"."{view["view_name"]}"' for view in views]
    statements += [f"SELECT getvariable('tiering_{name}')" for name in ("key", "secret", "endpoint")]
    statements += [f"SELECT * FROM {name}()" for name in sorted(_DATA_FUNCTIONS) if name.startswith(("duckdb_", "pg_"))]

    def result_of(text: str) -> str:
        try:
            return json.dumps(query(world.stores, text).to_pylist(), default=str)
        except BadQuery as exc:  # a setting without a value
            return str(exc)

    output = "".join(map(result_of, statements))
    assert "allowed_paths" in output  # the settings were read
    objects = world.stores.objects
    secrets = [objects.secret_key.get_secret_value(), "key_id=", "canary"]
    assert not [secret for secret in secrets if secret in output]


ANSWERED = {
    "SELECT count(*) FROM market_bars": 180,
    "FROM (SELECT count(*) FROM market_bars WHERE ts < now())": 180,
    "SELECT count(*) FROM market_bars, unnest([1, 2])": 360,
    "SELECT sum(n) FROM generate_series(1, 3) AS g(n)": 6,
    'SELECT count(*) FROM json_each(\'{"a": 1, "b": 2}\')': 2,
    "WITH days AS (SELECT date_trunc('day', ts) AS d FROM market_bars) SELECT count(DISTINCT d) FROM days": 3,
    "SELECT count(*) FROM (PIVOT market_bars ON symbol IN ('S1', 'S2') USING max(volume) GROUP BY market)": 1,
    "SELECT count(*) FROM (DESCRIBE market_bars) WHERE column_name = 'symbol'": 1,
    "SELECT count(*) FROM information_schema.tables WHERE table_name = 'market_bars' AND 'market_bars' <> ''": 1,
}


def test_queries_on_the_data_are_allowed(world: InstalledTable) -> None:
    for statement, expected in ANSWERED.items():
        assert query(world.stores, statement).column(0).to_pylist() == [expected], statement


@pytest.mark.slow
def test_a_query_still_spills_to_disk(world: InstalledTable) -> None:
    statement = """SELECT count(*) FROM (SELECT md5(n::VARCHAR) AS word, n FROM range(2000000) AS r(n), market_bars
                   WHERE symbol = 'S1' AND ts = (SELECT min(ts) FROM market_bars) ORDER BY word LIMIT 1900000)"""
    assert query(world.stores, statement, memory_limit="60MB").column(0).to_pylist() == [1_900_000]
    assert not list(Path(world.stores.scratch_dir or "/tmp").glob("tiering-query-*/*"))


def test_allowed_files_do_not_carry_over_to_the_next_query(world: InstalledTable) -> None:
    """Each query opens its own engine, which cannot read the files that an earlier query was allowed to."""
    found = query(world.stores, f"SELECT max(ts) AS t FROM market_bars WHERE ts < '{days_ago(800).isoformat()}'")
    assert found.to_pylist()[0]["t"] == days_ago(900) + timedelta(minutes=19)
    record = next(r for r in world.stores.ledger.units("market_bars") if r.tier == "cold")
    with pytest.raises(BadQuery, match="disabled by configuration"):
        query(world.stores, f"SELECT * FROM '{record.location}'")
