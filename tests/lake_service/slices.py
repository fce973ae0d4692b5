"""A table `t` with cold rows, its untiered twin, and slices made by hand, so that no view hides what is sent."""

from contextlib import closing, contextmanager
from datetime import UTC, datetime

import psycopg2
import pytest
from dotenv import set_key

from tests.support.servers.lake_service import running_lake_service
from tests.support.setups.installation import NOW, Installation
from tiering.stores.postgres.lake_server import SERVER, ensure_server, read_password

POLICY = """
old: {warm_to_cold: 6mo, retention: 1000y}
datasets:
  t: {class: old, table: public.t, time_column: at, key: [id], unit: 1mo, cold_rows: read}
"""
TOKEN_LINE = "public.token_line()"
"""A function, because a view of the token's table would keep `convert` from replacing it."""
FILE_LINES = """(SELECT coalesce(string_agg(concat_ws(' ', extract(epoch FROM begin_at)::bigint,
    extract(epoch FROM end_at)::bigint, location), E'\\n'), '') FROM tiering.unit WHERE tier = 'cold')"""
FILES = f"(SELECT {TOKEN_LINE} || {FILE_LINES})"
BEGIN = datetime(2025, 1, 1, tzinfo=UTC)
END = datetime(2025, 3, 1, tzinfo=UTC)
VALUES = {
    "text": ["", "it's \\ 业\n", "$1", "a", "a "],
    "uuid": ["00000000-0000-0000-0000-000000000001", "ffffffff-ffff-ffff-ffff-ffffffffffff"],
    "bigint": ["-9223372036854775808", "-5", "5000000000"],
    "varchar(5)": ["a", "A"],
    "char(3)": ["a"],
    "real": ["0.1", "NaN", "-Infinity", "1e-45", "3.4028235e38"],
    "float8": ["-0", "5e-324", "0.30000000000000004", "Infinity"],
    "numeric(10,3)": ["-0.5", "NaN"],
    "numeric": ["1e40", "1.50"],
    "date": ["0044-03-15 BC", "0001-02-03", "infinity", "5874897-12-31"],
    "timestamp": ["0044-03-15 01:02:03.5 BC", "-infinity", "294276-12-31"],
    "timestamptz": ["0044-03-15 01:02:03Z BC", "0012-01-02Z", "2025-01-01 00:00:00.000001+08", "infinity"],
    "interval": ["-1 mon +2 days -00:00:03", "-1 day +1 hour"],
    "bytea": ["\\x", "\\x00ff5c"],
    "bool": ["t", "f"],
    "jsonb": ['{"a": [1.0, null]}'],
    "int[]": ["{1,NULL}", "{}"],
}


class SlicedTable(Installation):
    @classmethod
    def create(cls, settings, directory, columns="v int", values="n", rows=2500):
        """Make `rows` rows cold, in two months. `values` are SQL over the id `n`. Ten more rows stay hot."""
        site = cls.configured(settings, directory)
        site.settings = settings.model_copy(update={"policies": directory / "deployments" / "policies.yaml"})
        site.settings.policies.write_text(POLICY)
        site.sql(
            f"""CREATE EXTENSION postgres_fdw; CREATE TABLE t (id int PRIMARY KEY, at timestamptz NOT NULL, {columns});
            CREATE INDEX ON t (at);
            CREATE FUNCTION {TOKEN_LINE} RETURNS text LANGUAGE plpgsql STABLE
                AS 'BEGIN RETURN token || chr(10) FROM tiering_cold."t token"; END';
            INSERT INTO t SELECT n, CASE WHEN n > {rows} THEN timestamptz '{NOW}'
                ELSE timestamptz '{BEGIN}' + n % 59 * interval '24 hours' END, {values}
            FROM generate_series(1, {rows} + 10) n;
            CREATE TABLE twin AS SELECT * FROM t WHERE id <= {rows}"""
        )
        site.ok("install", "--at", NOW)
        site.move("t", "warm-to-cold")
        return site

    @contextmanager
    def served(self, settings=None, **options):
        with running_lake_service(settings or self.settings, **options) as service:
            set_key(self.directory / ".env", "TIERING_LAKE_SERVICE_LISTEN", service.address)
            with self.session() as cursor:
                ensure_server(cursor.connection, service.endpoint)
                self.password = read_password(cursor.connection).get_secret_value()
            self.create_slice()
            yield service

    def create_slice(self, begin=BEGIN, end=END):
        """Create the foreign table `slice.t`, with a plain `hf1` for `f1`, and the view `slice.cold` of its rows."""
        columns = self.sql("SELECT field_id, name, pg_type FROM tiering.lake_column WHERE is_live ORDER BY attnum")
        self.sql(
            f"""DROP SCHEMA IF EXISTS slice CASCADE; CREATE SCHEMA slice;
            {"".join(f"CREATE DOMAIN slice.f{field} AS {kind};" for field, _, kind in columns)}
            CREATE FOREIGN TABLE slice.t ({"".join(f"f{n} slice.f{n}, " for n, _, _ in columns)}
                hf1 int OPTIONS (column_name 'f1'), files text) SERVER {SERVER}
                OPTIONS (schema_name 't', table_name '{begin.timestamp():.0f}_{end.timestamp():.0f}');
            CREATE VIEW slice.cold AS SELECT {", ".join(f"f{n}::{kind} AS {name}" for n, name, kind in columns)}
                FROM slice.t WHERE files <> {FILES}"""
        )

    @contextmanager
    def session(self):
        with closing(psycopg2.connect(self.setting("hot_pg_url"))) as connection:
            connection.autocommit = True
            yield connection.cursor()

    @contextmanager
    def direct(self, service, **options):
        """Connect to the service itself, with libpq."""
        login = {**service.endpoint.options, "user": "tiering", "password": self.password, **options}
        with closing(psycopg2.connect(**login)) as connection:
            connection.autocommit = True
            yield connection.cursor()

    def assert_same(self, where="true"):
        rows = self.sql("SELECT c::text FROM slice.cold c ORDER BY id")
        assert rows
        assert rows == self.sql(f"SELECT c::text FROM twin c WHERE {where} ORDER BY id")

    def refusal(self, statement="SELECT * FROM slice.cold", parameters=None):
        """Return the SQLSTATE and the text of a statement's error."""
        with pytest.raises(psycopg2.Error) as caught:
            self.sql(statement, parameters)
        return f"{caught.value.pgcode} {caught.value}"
