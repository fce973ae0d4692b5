"""The query that verifies an erasure."""

from contextlib import closing

from tiering.model import Kind
from tiering.query.stores.duck import duckdb_connection
from tiering.query.value_counts import count_statement

WRITE = """COPY (SELECT 7310000000000 + range % 200000 AS person, NULL::VARCHAR AS _exact FROM range(2000000))
           TO '{file}' (FIELD_IDS {{person: 1, _exact: 2}})"""
VIEW = """CREATE TABLE hot (person BIGINT, _exact VARCHAR);
          CREATE VIEW readings AS FROM hot UNION ALL FROM read_parquet(['{file}'], schema = MAP {{
              1: {{name: 'person', type: 'BIGINT', default_value: NULL}},
              2: {{name: '_exact', type: 'VARCHAR', default_value: NULL}}}})"""


def test_the_lake_is_not_kept_in_memory_if_no_hot_row_matches(tmp_path):
    file = tmp_path / "cold.parquet"
    with closing(duckdb_connection()) as engine:
        engine.execute(WRITE.format(file=file))
        engine.execute(VIEW.format(file=file))
        engine.execute("SET temp_directory = ''; SET memory_limit = '50MB'")
        select = count_statement("readings", "person", Kind.INT8, is_filtered=True)
        assert engine.execute(select, [["7310000000007"]]).fetchall() == [("7310000000007", False, 10)]
