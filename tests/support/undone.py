"""Restores by other tools than ours: each block's changes to one store are undone when it ends."""

from __future__ import annotations

from contextlib import closing, contextmanager

import psycopg2
from psycopg2.extensions import parse_dsn


@contextmanager
def in_postgres(site, database="warm"):
    """Copy a database, and put the copy in its place afterwards."""
    dsn = parse_dsn(site.setting(f"{database}_pg_url"))
    name = dsn["dbname"]
    with closing(psycopg2.connect(**dsn | {"dbname": "postgres"})) as connection:
        connection.autocommit = True
        cursor = connection.cursor()
        cursor.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s", (name,))
        cursor.execute(f"CREATE DATABASE {name}_before TEMPLATE {name}")
        yield
        cursor.execute(f"DROP DATABASE {name} WITH (FORCE)")
        cursor.execute(f"ALTER DATABASE {name}_before RENAME TO {name}")


@contextmanager
def in_mongo(site, database="hot"):
    """Dump a database's documents, and load the dump afterwards."""
    with site.mongo(database) as mongo:
        stored = {"type": "collection", "name": {"$ne": "system.views"}}
        dump = {name: list(mongo[name].find()) for name in mongo.list_collection_names(filter=stored)}
        yield
        for name in mongo.list_collection_names(filter=stored):
            mongo[name].delete_many({})
            if dump.get(name):
                mongo[name].insert_many(dump[name], bypass_document_validation=True)


@contextmanager
def in_lake(site):
    """Delete the objects that the block adds, like a mirror that has not received them."""
    before = set(site.lake_keys(""))
    yield
    for key in set(site.lake_keys("")) - before:
        if key.startswith("lake/"):
            site.destroy_object(key)
        else:  # some are under object lock
            site.s3().delete_object(Bucket=site.setting("lake_bucket"), Key=key)


def lose_databases(site, stack):
    for name in {site.sql("SELECT current_database()", database=tier)[0][0] for tier in ("hot", "warm")}:
        with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
            cursor.execute(f"DROP DATABASE {name} WITH (FORCE)")
            cursor.execute(f"CREATE DATABASE {name}")
