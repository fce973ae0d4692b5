"""A drill's query reads every value that PostgreSQL can print."""

from contextlib import closing
from datetime import timedelta

import pytest

from tiering import errors
from tiering.recovery.stores.queries import query_postgres
from tiering.stores.postgres.connection import Postgres, execute

# PostGIS has such a cast, which fails for curved geometries.
SHAPES = """
CREATE TYPE shape AS ENUM ('arc');
CREATE FUNCTION shape_json(shape) RETURNS json LANGUAGE plpgsql AS 'BEGIN RAISE internal_error; END';
CREATE CAST (shape AS json) WITH FUNCTION shape_json;
CREATE TABLE trips AS SELECT n, 'arc'::shape AS route FROM generate_series(1, 3) n UNION ALL SELECT NULL, NULL"""


def test_a_value_without_a_json_form_is_read_and_every_column_is_computed(fresh_settings):
    with closing(Postgres(fresh_settings.hot_pg_url, "hot")) as database:
        with database.transaction("create", "trips") as connection:
            execute(connection, SHAPES)

        def ask(text):
            return query_postgres(database, text, 10, timedelta(minutes=10))

        assert ask("SELECT * FROM trips").rows == 4
        assert ask("SELECT route, 'trip ' || n AS summary FROM trips").summary == "trip 1"
        with pytest.raises(errors.TieringError, match="division by zero"):
            ask("SELECT 1 / (n - 2) FROM trips")
