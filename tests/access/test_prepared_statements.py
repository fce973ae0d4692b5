"""The client's prepared statements across an application's migration."""

import asyncio

from tiering.access.stores.postgres import AsyncPostgres


def test_a_transaction_is_repeated_after_a_column_changes_its_type(fresh_settings):
    async def insert_row(connection):
        async with connection.transaction():
            await connection.fetch("INSERT INTO t VALUES (1) RETURNING v")

    async def insert_around_migration():
        database = AsyncPostgres(fresh_settings.hot_pg_url, "hot PostgreSQL", size=1)
        try:
            for statement in ("CREATE TABLE t (v int)", "ALTER TABLE t ALTER v TYPE bigint"):
                await database.execute(statement, seconds=60)
                await database.run(insert_row, 60, "write")
            return await database.execute("SELECT FROM t", seconds=60)
        finally:
            await database.close()

    assert asyncio.run(insert_around_migration()) == "SELECT 2"
