"""A cheap world on shared servers, in which other tools than the product restore: copies of databases and buckets.

The other region is only a second bucket, which the product's mirror fills.
"""

from __future__ import annotations

import re
import secrets
import subprocess
from contextvars import Context

from psycopg2 import sql

from tests.suites.history.operations import LAKE
from tests.suites.history.world import EAST, WEST, Bucket, HistoryEnvironment, InterruptibleInstallation, make_cheap
from tiering.embedded import Stack

BUCKET_KINDS = ("lake", "backup", "files")


class SeparateInstallation(InterruptibleInstallation):
    """An installation whose commands do not use the connections that the world keeps open for production."""

    def tiering(self, *words):
        return Context().run(super().tiering, *words)


class SharedServerEnvironment(HistoryEnvironment):
    def __init__(self, directory, stack, is_one_database):
        super().__init__(directory)
        self.stack = stack
        self.is_one_database = is_one_database
        self.name = f"history-{secrets.token_hex(4)}"
        self.databases = {"hot": self.name} | ({} if is_one_database else {"warm": f"{self.name}-warm"})
        self.cluster = stack.postgres
        self._new_stacks = []
        self._collections = {}
        self._contents = {}

    def open(self):
        for database in self.databases.values():
            self._administer("CREATE DATABASE {} STRATEGY file_copy", database)
        self.site, self.other = self._open_region(EAST), self._open_region(WEST)
        self.install()

    def _open_region(self, region):
        s3 = self.stack.s3.client()
        for bucket in self._buckets(region):
            s3.create_bucket(Bucket=bucket)
            s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        return self.write_settings(region, self._settings(region))

    def _buckets(self, region):
        return [f"{self.name}-{region}-{kind}" for kind in BUCKET_KINDS]

    def _settings(self, region):
        access_key, secret_key = self.stack.s3.credentials
        settings = {"s3_url": self.stack.s3.url, "s3_access_key": access_key, "s3_secret_key": secret_key}
        settings["backup_key"] = self.stack.state.key("backup")
        settings |= {f"{kind}_bucket": f"{self.name}-{region}-{kind}" for kind in BUCKET_KINDS}
        for side in ("hot", "warm"):
            database = self.databases.get(side, self.name)
            settings[f"{side}_pg_url"] = self.cluster.url(database)
            settings[f"{side}_mongo_url"] = self.stack.mongo.url(database)
        return settings

    def close(self):
        self.disconnect()
        for stack in self._new_stacks:
            stack.down()
        self.cluster = self.stack.postgres
        for (database,) in self.stack.postgres.query("SELECT datname FROM pg_database WHERE datname ^@ %s", self.name):
            self._administer("DROP DATABASE {} WITH (FORCE)", database)
        for side, database in self.databases.items():
            self.mongo(side).client.drop_database(database)
            self.mongo(side).client.drop_database(f"{database}-staging")
        s3 = self.stack.s3.client()
        for bucket in s3.list_buckets()["Buckets"]:
            if bucket["Name"].startswith(self.name):
                s3.delete_bucket(Bucket=bucket["Name"])  # SeaweedFS drops its contents too
        super().close()

    def back_up(self, point, by_flow):
        for side, database in self.databases.items():
            self._copy_database(database, f"{database}-{point}")
            self._collections[point, side] = _dump(self.mongo(side))
        self.points[point] = self._read_bucket(self.lake())

    def restore(self, point, stores):
        for side, database in self.databases.items():
            if f"{side}_pg" in stores:
                self._copy_database(f"{database}-{point}", database)
            if f"{side}_mongo" in stores:
                _load(self.mongo(side), self._collections[point, side])
        if LAKE in stores:
            self._replace_lake(self.points[point])

    def lose_postgres(self):
        """Replace the databases with empty ones, in which the owner creates the table again."""
        for database in self.databases.values():
            self._copy_database("template1", database)
        self.site.sql(self.create_table)
        self.points.clear()

    def fail_over(self):
        self._replace_lake(self._read_bucket(self.lake(self.other)))

    def switch_over(self):
        self.site.ok("mirror", "--once")

    def stage(self, is_copy):
        """Set up staging with production's settings, but for its PostgreSQL and, unless it is a copy, its MongoDB."""
        urls = {}
        for side in ("hot", "warm"):
            database = self.databases.get(side, self.name)
            if side in self.databases:
                self._copy_database(database if is_copy else "template1", f"{database}-staging")
            urls[f"{side}_pg_url"] = self.cluster.url(f"{database}-staging")
            if not is_copy:
                urls[f"{side}_mongo_url"] = self.stack.mongo.url(f"{database}-staging")
                self.mongo(side).client.drop_database(f"{database}-staging")
        self._write_staging(urls)
        if not is_copy:
            self.staging.sql(self.create_table)
        if not is_copy and not self.owners_table:  # it has rows although its installation is refused
            self.staging.sql(f"CREATE TABLE {self.table}_late PARTITION OF {self.table} DEFAULT")

    def move_to_new_cluster(self):
        """Dump the databases into a new cluster and point production at it. Earlier restore points stay behind."""
        self.disconnect()
        self._write_staging({})
        self.directory.chmod(0o711)  # root runs PostgreSQL as another user
        new = Stack(self.directory / f"cluster-{len(self._new_stacks)}", {"postgres"})
        self._new_stacks.append(new)
        new.up()
        make_cheap(new)
        old = self.cluster
        self.cluster = new.postgres
        for database in self.databases.values():
            self._administer("CREATE DATABASE {}", database)
            dump = subprocess.run([old.bin / "pg_dump", old.url(database)], capture_output=True, check=True).stdout
            load = [old.bin / "psql", "--set", "ON_ERROR_STOP=1", self.cluster.url(database)]
            subprocess.run(load, input=dump, capture_output=True, check=True)
        self.site, self.other = (self.write_settings(region, self._settings(region)) for region in (EAST, WEST))
        self.points.clear()

    def shared_contents(self):
        """Return what staging can reach: the versions in every bucket, and the documents of MongoDB."""
        buckets = [Bucket(self.lake().client, name) for region in (EAST, WEST) for name in self._buckets(region)]
        kinds = ("Versions", "DeleteMarkers")
        found = {(b.name, version["Key"], version["VersionId"]) for b in buckets for version in b.versions(kinds=kinds)}
        for side in self.databases:
            dump = _dump(self.mongo(side))
            found |= {(side, name, str(document)) for name, (documents, _) in dump.items() for document in documents}
        return found

    def _write_staging(self, changes):
        text = (self.site.directory / ".env").read_text()
        for name, value in changes.items():
            text = re.sub(rf"(?m)^TIERING_{name.upper()}=.*$", f"TIERING_{name.upper()}='{value}'", text)
        self.staging = SeparateInstallation(self.directory / "staging")
        self.staging.directory.mkdir(exist_ok=True)
        (self.staging.directory / ".env").write_text(text)

    def _copy_database(self, source, target):
        self.disconnect()
        self._administer("DROP DATABASE IF EXISTS {} WITH (FORCE)", target)
        self._administer("CREATE DATABASE {} TEMPLATE {} STRATEGY file_copy", target, source)

    def _administer(self, statement, *names):
        with self.cluster.connect("postgres") as connection, connection.cursor() as cursor:
            cursor.execute(sql.SQL(statement).format(*map(sql.Identifier, names)))

    def _read_bucket(self, bucket):
        """Keep the contents of a bucket's current objects, and return their (key, ETag)."""
        current = {(version["Key"], version["ETag"]): version for version in bucket.versions() if version["IsLatest"]}
        self._contents |= {name: bucket.read(current[name]) for name in current.keys() - self._contents.keys()}
        return set(current)

    def _replace_lake(self, objects):
        lake = self.lake()
        lake.keep_only(lambda version: version["IsLatest"] and (version["Key"], version.get("ETag")) in objects)
        for name in sorted(objects - self._read_bucket(lake)):
            lake.client.put_object(Bucket=lake.name, **self._contents[name])


def _dump(database):
    stored = {"type": "collection", "name": {"$ne": "system.views"}}  # a view of a read copy is made again
    collections = [database[name] for name in database.list_collection_names(filter=stored)]
    return {one.name: (list(one.find()), list(one.list_indexes())) for one in collections}


def _load(database, dump):
    database.client.drop_database(database.name)
    for name, (documents, indexes) in dump.items():
        collection = database.create_collection(name)
        database.command("createIndexes", name, indexes=indexes)
        if documents:
            collection.insert_many(documents)
