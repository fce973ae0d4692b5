"""Stores that are prepared once per module, and put back before each test. That costs less than one move."""

from contextlib import contextmanager

from psycopg2.extensions import parse_dsn
from pymongo import MongoClient


class SavedStores:
    """One PostgreSQL database, one MongoDB database if the settings name it, and the buckets."""

    def __init__(self, stack, settings):
        # This lake has no Object Lock, which would keep the audit anchors of one test for the next.
        lake = f"{settings.lake_bucket}-unlocked"
        stack.s3.client().create_bucket(Bucket=lake)
        stack.s3.client().put_bucket_versioning(Bucket=lake, VersioningConfiguration={"Status": "Enabled"})
        self.settings = settings.model_copy(update={"lake_bucket": lake})
        self._stack = stack
        self._database = parse_dsn(settings.hot_pg_url.get_secret_value())["dbname"]
        self._oid = None
        self._role_settings = []
        self._buckets = []
        self._documents = {}
        self._validators = {}

    def reset(self, prepare):
        """Call `prepare` the first time, and afterwards restore what it left. Open connections are terminated."""
        if self._oid is None:
            prepare()
            self._save()
        else:
            self._restore()

    def close(self):
        with self._postgres() as cursor:
            cursor.execute(f"DROP DATABASE IF EXISTS {self._database}_saved")
        self._stack.s3.client().delete_bucket(Bucket=self.settings.lake_bucket)

    def _save(self):
        name = self._database
        with self._postgres() as cursor:
            cursor.execute("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE datname = %s", (name,))
            cursor.execute(f"CREATE DATABASE {name}_saved TEMPLATE {name} STRATEGY FILE_COPY")
            cursor.execute("SELECT oid FROM pg_database WHERE datname = %s", (name,))
            (self._oid,) = cursor.fetchone()
            # A template does not pass these on, and an installation sets its role's search_path there.
            cursor.execute("SELECT * FROM pg_db_role_setting WHERE setdatabase = %s", (self._oid,))
            self._role_settings = cursor.fetchall()
        s3 = self._stack.s3.client()
        for bucket in (self.settings.lake_bucket, self.settings.backup_bucket, self.settings.files_bucket):
            self._buckets.append(_SavedBucket(s3, bucket))
        for collection in self._collections():
            self._documents[collection.name] = list(collection.find())
            self._validators[collection.name] = collection.options().get("validator", {})

    def _restore(self):
        name = self._database
        with self._postgres() as cursor:
            cursor.execute(f"DROP DATABASE {name} WITH (FORCE)")
            # With the same OID, the product cannot tell the copy from the database that it was installed in.
            cursor.execute(f"CREATE DATABASE {name} TEMPLATE {name}_saved STRATEGY FILE_COPY OID {self._oid}")
            cursor.executemany("INSERT INTO pg_db_role_setting VALUES (%s, %s, %s)", self._role_settings)
        for bucket in self._buckets:
            bucket.restore()
        for collection in self._collections():
            if collection.name not in self._documents:
                collection.drop()
                continue
            collection.delete_many({})  # the ledger knows the collection's UUID
            if documents := self._documents[collection.name]:
                collection.insert_many(documents, bypass_document_validation=True)
            if collection.options().get("validator", {}) != (validator := self._validators[collection.name]):
                collection.database.command("collMod", collection.name, validator=validator, validationLevel="moderate")

    @contextmanager
    def _postgres(self):
        with self._stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
            yield cursor

    def _collections(self):
        if self.settings.hot_mongo_url:
            with MongoClient(self.settings.hot_mongo_url.get_secret_value()) as client:
                database = client.get_default_database()
                stored = {"type": "collection", "name": {"$ne": "system.views"}}
                for name in database.list_collection_names(filter=stored):
                    yield database[name]


class _SavedBucket:
    """A bucket with fewer than 1,000 versions."""

    def __init__(self, s3, name):
        self._s3 = s3
        self._name = name
        self._versions = self._list_versions()
        self._etags = self._list_etags()
        self._contents = {}
        for key in self._etags:
            answer = s3.get_object(Bucket=name, Key=key)
            self._contents[key] = {"Body": answer["Body"].read(), "Metadata": answer["Metadata"]}

    def restore(self):
        for key, version in self._list_versions() - self._versions:
            self._s3.delete_object(Bucket=self._name, Key=key, VersionId=version)
        for key, _ in self._etags.items() - self._list_etags().items():
            self._s3.put_object(Bucket=self._name, Key=key, **self._contents[key])

    def _list_versions(self):
        listing = self._s3.list_object_versions(Bucket=self._name)
        versions = listing.get("Versions", []) + listing.get("DeleteMarkers", [])
        return {(version["Key"], version["VersionId"]) for version in versions}

    def _list_etags(self):
        return {item["Key"]: item["ETag"] for item in self._s3.list_objects_v2(Bucket=self._name).get("Contents", [])}
