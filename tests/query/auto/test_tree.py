"""The parse tree is not a public interface of PostgreSQL, so each of its fields and each version is checked."""

import shutil
from contextlib import closing
from pathlib import Path

import psycopg2
import pytest
from pydantic import SecretStr

from tests.query.auto.sites import open_site
from tests.query.auto.statements import IN_DUCKDB, IN_POSTGRES, WITH_A_LAST_STEP
from tests.support.servers.older_postgres import older_postgres
from tests.support.servers.stock_postgres import find_fetched
from tiering.model.choices import QueryEngine
from tiering.query.auto.plan import tree


def test_every_field_that_counts_as_translated_is_read():
    """`limitOption` was once listed but never read, so `WITH TIES` lost its ties."""
    files = [file for file in Path(tree.__file__).parent.glob("*.py") if file.name != "tree.py"]
    source = "".join(file.read_text() for file in files)
    fields = tree._TRANSLATED_FIELDS.split()
    assert [field for field in fields if f'"{field}"' not in source and f"'{field}'" not in source] == []


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("postgres-14"), reason="run `make engines`")
@pytest.mark.parametrize("major", [14, 15, 16, 17])
def test_an_older_server_gets_the_same_engines_and_results(major, fresh_settings, tmp_path):
    with older_postgres(major, programs=find_fetched(major)) as url:
        database = SecretStr(url("shop"))
        statements = [*IN_POSTGRES, *IN_DUCKDB, *WITH_A_LAST_STEP]
        with closing(psycopg2.connect(url("shop"))) as connection, connection, connection.cursor() as cursor:
            cursor.execute("SELECT FROM pg_collation WHERE collname = 'und-x-icu'")
            if not cursor.rowcount:  # conda-forge builds ICU only into 17 and later
                cursor.execute('CREATE COLLATION pg_catalog."und-x-icu" FROM "C"')
                statements = [statement for statement in statements if "icu" not in statement]
        with open_site(
            fresh_settings.model_copy(update={"hot_pg_url": database, "warm_pg_url": database}), tmp_path
        ) as site:
            for statement in statements:
                answer = site.assert_as_twin(statement, "Europe/Berlin")
                # PostgreSQL 14 gives a list on varchar a form that is not translated.
                is_in_postgres = statement in IN_POSTGRES or (major == 14 and "short IN" in statement)
                assert (answer.engine is QueryEngine.POSTGRES) == is_in_postgres, answer.reason
