"""Sequences continue after the values of returned rows, and never go back."""

from contextlib import closing

from tiering.stores.postgres.connection import Postgres, execute, fetch
from tiering.stores.postgres.sequences import advance_sequences

TABLES = """
CREATE SEQUENCE shared START 7; CREATE SEQUENCE down INCREMENT -1; CREATE SEQUENCE ring MAXVALUE 99 CYCLE;
CREATE SEQUENCE scaled; CREATE SEQUENCE small MAXVALUE 50;
CREATE TABLE t ("a%" int GENERATED ALWAYS AS IDENTITY, ahead bigserial, unused int DEFAULT nextval('shared'),
                down int DEFAULT nextval('down'), ring int DEFAULT nextval('ring'),
                scaled int DEFAULT 10 * nextval('scaled'), small int DEFAULT nextval('small'), empty serial);
SELECT setval('t_ahead_seq', 500);
CREATE TABLE back AS SELECT * FROM t;
INSERT INTO back VALUES (20, 20, 7, -20, 20, 20, 20, NULL), (3, 3, 3, -3, 3, 3, 9000, NULL)"""


def test_each_kind_of_sequence_continues_after_the_returned_values(fresh_settings):
    with closing(Postgres(fresh_settings.hot_pg_url, "hot")) as database, database.transaction("test", "t") as hot:
        execute(hot, TABLES)
        advance_sequences(hot, "public.t", "public.back")
        assert fetch(hot, "INSERT INTO t DEFAULT VALUES RETURNING *") == [(21, 501, 8, -21, 1, 10, 21, 1)]
