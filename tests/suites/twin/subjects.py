"""Datasets whose subject has one of the common ID types. Their twins lose a person by one plain DELETE."""

from __future__ import annotations

import io
import json
from contextlib import contextmanager
from datetime import timedelta
from itertools import count
from uuid import UUID

import pyarrow.parquet as pq
from bson import Binary, Decimal128, Int64, ObjectId
from bson.binary import UuidRepresentation

from flows.reconcile import reconcile
from tests.suites.history.flow_calls import call_flow
from tests.suites.twin.tenants import POLICY, YOUNG_DAY, time_of
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import Installation

COLD, COMPRESSED, WARM = range(3)
DAYS = (COLD, COMPRESSED, WARM, YOUNG_DAY)
UUIDS = (UUID("a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"), UUID(int=2**128 - 1), UUID(int=0), UUID(int=2**127 + 10))
OBJECT_IDS = ("65a1f0c2e4b0d7a3c9f81b2e", "65a1f0c2e4b0d7a3c9f81b2f", "f" * 24, "123456789012345678901234")
TYPES = """
CREATE EXTENSION citext;
CREATE COLLATION folded (provider = icu, locale = 'und-u-ks-level1', deterministic = false);
CREATE DOMAIN any_id AS bigint; CREATE DOMAIN nested_id AS any_id; CREATE DOMAIN guid AS uuid;
CREATE DOMAIN email AS citext; CREATE DOMAIN digest AS bytea; CREATE TYPE staff AS ENUM ('annika', 'bernhard', 'carlos')
"""


def _integers(bits):
    extremes = (-(2 ** (bits - 1)), 2 ** (bits - 1) - 1, 2 ** (bits - 1) - 2, 0)
    return [(f"{n}", f"{n:+025}", f" {n} ", f"{n:_}", f"{n:#x}") for n in extremes]


def _uuid_spellings(uuid):
    in_fours = "-".join(uuid.hex[start : start + 4] for start in range(0, 32, 4))
    return str(uuid), str(uuid).upper(), uuid.hex, f"{{{uuid}}}", in_fours.upper()


_TEXTS = [("annika",), ("Annika",), ("0070001",), ("70001",), ('o\'neil \\ "张三", {%s}',)]
_EMAILS = [(name, name.title(), name.upper()) for name in ("ann@example.com", "anne@example.com", "bo@example.com")]
_ACCENTS = [("Zoë Müller", "zoe muller", "ZOE\u0308 MÜLLER"), ("Straße 1", "STRASSE 1"), ("zoe miller", "Zoé Miller")]
_BYTES = [("\\x00ff5c27deadbeef", "\\x00 FF 5C 27 DEADBEEF"), ("annika", "\\x616e6e696b61", "\\141nnika"), ("\\x00",)]
_DECIMALS = [
    ("7000100", "7000100.00", "7.0001e6"),
    ("9" * 30, f"{'9' * 30}.0"),
    ("-1e-8", "-.00000001"),
    ("NaN", "nan"),
]

COLUMN_PEOPLE = {
    "uuid": list(map(_uuid_spellings, UUIDS)),
    "citext": _EMAILS,
    "smallint": _integers(16),
    "integer": _integers(32),
    "bigint": _integers(64),
    "numeric": [*_DECIMALS, (f"{2**256 - 1}",), ("Infinity", "inf")],
    "numeric(38, 8)": _DECIMALS,
    "text": _TEXTS,
    "varchar(40)": _TEXTS,
    "char(12)": [("annika", "annika  "), ("Annika", "Annika "), ("twelve-chars",)],
    "text COLLATE folded": _ACCENTS,
    "bytea": _BYTES,
    "nested_id": _integers(64),
    "guid": list(map(_uuid_spellings, UUIDS)),
    "email": _EMAILS,
    "digest": _BYTES,
    "staff": [("annika",), ("bernhard",), ("carlos",)],
}
"""A column's type → people, each as the literals that are stored, and of which one is given to `erase`."""


def _binary_uuids(representation):
    return [(_uuid_spellings(uuid), [Binary.from_uuid(uuid, representation)]) for uuid in UUIDS]


FIELD_PEOPLE = {
    "ObjectId": [((text, text.upper()), [ObjectId(text)]) for text in OBJECT_IDS],
    "UUID": _binary_uuids(UuidRepresentation.STANDARD),
    "Java UUID": _binary_uuids(UuidRepresentation.JAVA_LEGACY),
    "C# UUID": _binary_uuids(UuidRepresentation.CSHARP_LEGACY),
    "binary": [((f"\\x{uuid.hex.upper()}",), [uuid.bytes]) for uuid in UUIDS],
    "Int64": [((f"{n}",), [Int64(n), Decimal128(f"{n}.0")]) for n in (-(2**63), 2**63 - 1, 2**53, 2**53 + 1)],
    "double": [((f"{n}",), [n]) for n in (7000100.0, -1234.56, 1.7976931348623157e308, 5e-324)],
    "Decimal128": [((text,), [Decimal128(text)]) for text in ("9" * 34, "-1234.560", "1E+6000", "7000100")],
    "mixed numbers": [((f"{n}", f"{n}.0"), [n, Int64(n), float(n), Decimal128(f"{n}")]) for n in (-(2**31), 2**30, 0)],
    "string": [(texts, texts) for texts in _TEXTS],
    "collated string": [(texts, texts) for texts in _ACCENTS],
}
"""A BSON type → people, each as the IDs of which one is given to `erase`, and the equal values that are stored."""

SHAPES = {
    "plain": ("person", lambda value: value),
    "array": ("person", lambda value: ["somebody", value]),
    "subdocument": ("person.id", lambda value: {"id": value}),
    "array of subdocuments": ("person.id", lambda value: [{"id": "somebody"}, {"id": value}]),
}


class SubjectSite(Installation):
    """`entries` are the policy's datasets. With `prefect`, the flow reconciles."""

    entries = {}
    prefect = None

    def install(self, entry, **children):
        self.ids = count(1)
        self.entries = {"orders": {"class": "saas", "time_column": "at", "unit": "1d", **entry}, **children}
        self.set_policy()
        self.ok("install")

    def set_policy(self):
        (self.directory / "deployments").mkdir(exist_ok=True)
        (self.directory / "deployments" / "policies.yaml").write_text(POLICY + json.dumps(self.entries))

    def declare(self, **keys):
        self.entries["orders"] |= keys
        self.set_policy()
        return self.ok("install")

    def fill(self, values, days=DAYS):
        """Write a row for each value and day."""
        rows = []
        for day in days:
            rows += [(next(self.ids), value, time_of(day) + timedelta(hours=1)) for value in values]
        self.insert(rows)

    def spread(self):
        """Move each of `DAYS` to its tier. The earlier copies stay in the trash."""
        for day, transition in ((WARM, "hot-to-warm"), (COMPRESSED, "compress"), (COLD, "warm-to-cold")):
            self.move("orders", transition, at=time_of(day + 2))

    def erase(self, *names):
        return self.tiering("erase", *(f"--user={name}" for name in names), "--reason", "a request", "--json")

    def reconcile(self):
        ran = call_flow(self.prefect, self, reconcile) if self.prefect else self.tiering("reconcile", "--json")
        assert ran.code == 0, ran
        return ran

    def last_certificate(self):
        return self.sql("SELECT certificate FROM tiering.erasure ORDER BY erasure_id", database="warm")[-1][0]

    def compare(self):
        """Compare the twin with a query, and with what the plain drivers find in any copy."""
        for name in self.entries:
            expected = self.twin_ids(name)
            queried = sorted(row[0] for row in self.ok("query", f"SELECT id FROM {name}", "--json").json["rows"])
            assert queried == expected, f"a query of {name} has {queried}, its twin {expected}"
            stored = sorted({*self.database_ids(name), *self.lake_ids(name)})
            assert stored == expected, f"the copies of {name} have {stored}, its twin {expected}"

    def lake_ids(self, name):
        s3 = self.s3()
        bucket = self.setting("lake_bucket")
        for version in s3.list_object_versions(Bucket=bucket, Prefix=f"lake/{name}/").get("Versions", ()):
            body = s3.get_object(Bucket=bucket, Key=version["Key"], VersionId=version["VersionId"])["Body"].read()
            yield from pq.ParquetFile(io.BytesIO(body)).read(["id"])["id"].to_pylist()


class SubjectTable(SubjectSite):
    """The table `orders`, and `depth` generations of children with one row for each parent row."""

    @classmethod
    def create(cls, settings, directory, column_type, depth=0, **keys):
        site = cls.configured(without_mongo(settings), directory)
        site.sql(f"CREATE SCHEMA twin; {TYPES}")
        site.both(f"CREATE TABLE orders (id int PRIMARY KEY, person {column_type}, at timestamptz NOT NULL)")
        site.sql("CREATE INDEX ON orders (at)")
        children = {}
        for parent, name in (("orders", "items"), ("items", "notes"))[:depth]:
            site.both(f"CREATE TABLE {name} (id int PRIMARY KEY, above int REFERENCES {parent} ON DELETE CASCADE)")
            site.sql(f"CREATE INDEX ON {name} (above)")
            children[name] = {"parent": parent, "table": f"public.{name}", "key": ["id"]}
        site.install({"table": "public.orders", "key": ["id"], **keys}, **children)
        return site

    def both(self, statement, values=None):
        self.sql(statement, values)
        self.sql(f"SET search_path = twin, public; {statement}", values)

    def insert(self, rows):
        self.both(f"INSERT INTO orders VALUES {', '.join(['%s'] * len(rows))}", rows)
        for depth, name in enumerate(list(self.entries)[1:]):
            parent_ids = [row[0] + 1000 * depth for row in rows]
            self.both(f"INSERT INTO {name} SELECT id + 1000, id FROM unnest(%s) id", (parent_ids,))

    def rename_subject(self):
        self.sql("ALTER TABLE orders RENAME person TO customer")
        self.declare(subject="customer")

    def delete_from_twin(self, literal):
        assert self.sql("DELETE FROM twin.orders WHERE person = %s RETURNING id", (literal,))

    def twin_ids(self, name):
        return [number for (number,) in self.sql(f"SELECT id FROM twin.{name} ORDER BY id")]

    def database_ids(self, name):
        tables = """SELECT format('%%I.%%I', schemaname, tablename) FROM pg_tables
                    WHERE starts_with(tablename, %s) AND schemaname <> 'twin'"""
        for (table,) in self.sql(tables, (name,)):
            yield from (number for (number,) in self.sql(f"SELECT unnest(ARRAY[id]) FROM {table}"))


class SubjectCollection(SubjectSite):
    """The collection `orders`. Its twin is in another database, because an erasure reports every mention."""

    @classmethod
    def create(cls, settings, directory, shape="plain", collation=None):
        site = cls.configured(settings, directory)
        site.path, site.wrap = SHAPES[shape]
        with site.collections() as collections:
            for collection in collections:
                collection.database.create_collection(collection.name, collation=collation)
        entry = {"collection": "orders", "key": ["_id"], "fields": {"id": "long"}, "late": "accept"}
        site.install(entry | {"overrides": {"compression": "never"}})
        return site

    @contextmanager
    def collections(self):
        with self.mongo() as database:
            yield database.orders, database.client.subject_twins[database.name]

    def drop_twin(self):
        with self.collections() as (_, twin):
            twin.drop()

    def declare_field(self, field_type, name="person"):
        return self.declare(fields={"id": "long", name: {"path": self.path, "type": field_type}}, subject=name)

    def rename_subject(self):
        self.declare_field(self.entries["orders"]["fields"]["person"]["type"], "customer")

    def insert(self, rows):
        with self.collections() as collections:
            for collection in collections:
                collection.insert_many(
                    {"_id": n, "id": n, "person": self.wrap(value), "at": at} for n, value, at in rows
                )

    def delete_from_twin(self, value):
        with self.collections() as (_, twin):
            assert twin.delete_many({self.path: value}).deleted_count

    def twin_ids(self, name):
        with self.collections() as (_, twin):
            return sorted(twin.distinct("id"))

    def database_ids(self, name):
        with self.mongo() as database:
            for collection in database.list_collection_names(filter={"name": {"$regex": name}}):
                yield from database[collection].distinct("id")
