"""Find every physical copy of every row, with the drivers alone: in any table, collection or lake object.

This serves the rules about copies: those for erased, held and waiting rows. The model never sees the result.
"""

from __future__ import annotations

import html
import io
from typing import NamedTuple

import pyarrow.parquet as parquet

from tests.suites.history.model import Key
from tests.suites.history.operations import DOCUMENTS, LAKE
from tests.suites.history.world import read_notes
from tests.support.setups.in_place import saved_files

MIRROR = "mirror"
"""The store of the copies in the other region's lake."""

EVERY_TABLE = """
SELECT nspname, query_to_xml(format('SELECT t::text FROM %s t', c.oid::regclass), false, false, '')::text
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind = 'r' AND nspname NOT IN ('pg_catalog', 'information_schema') AND pg_relation_size(c.oid) > 0"""
TIER_OF_SCHEMA = {"app": "hot", "hot": "hot", "warm": "warm"}
TIER_OF_COLLECTION = {DOCUMENTS: "hot", f"warm_{DOCUMENTS}": "warm"}

_texts = {}
"""The rows of each lake object that has been read, by ETag."""


class Copy(NamedTuple):
    """A physical copy of a row. `tier` is hot, warm, cold (any lake object) or trash (also stage tables)."""

    key: Key
    value: int
    store: str
    tier: str


def find_copies(world):
    """List the copies in the primary region and the mirror. Noncurrent versions of objects do not count."""
    places = list(_databases(world))
    for store, site in ((LAKE, world.site), (MIRROR, world.other)):
        places += [(store, "cold", text) for _, text in _objects(world, site, current_only=True)]
    return [Copy(key, value, store, tier) for store, tier, text in places for key, value in read_notes(text)]


def find_traces(world, names):
    """List the places in either region that contain one of these names, including noncurrent versions of objects."""
    places = [(f"{store}, {tier}", text) for store, tier, text in _databases(world)]
    for site in (world.site, world.other):
        objects = _objects(world, site, current_only=False)
        places += [(f"{site.setting('region')}, {key}", text) for key, text in objects]
    return [(name, place) for place, text in places for name in names if name in text]


def _databases(world):
    """Yield the store, the tier and the text of each table and collection."""
    for side in ("hot",) if world.is_one_database else ("hot", "warm"):
        for schema, text in world.site.sql(EVERY_TABLE, database=side):
            yield f"{side}_pg", TIER_OF_SCHEMA.get(schema, "trash"), html.unescape(text)
        for table in saved_files(world.site) if world.is_in_place else ():
            [(body,)] = world.site.sql(f"""SELECT string_agg("tiering parquet bytes", '' ORDER BY part) FROM {table}""")
            yield f"{side}_pg", "trash", _read_parquet(body)
        database = world.mongo(side)
        for name in database.list_collection_names():
            yield f"{side}_mongo", TIER_OF_COLLECTION.get(name, "trash"), str(list(database[name].find()))


def _read_parquet(body):
    return str(parquet.ParquetFile(io.BytesIO(body)).read(use_threads=False).to_pylist())


def _objects(world, site, current_only):
    """Yield the key and the text of each Parquet object that is not damaged."""
    bucket = world.lake(site)
    for version in bucket.versions("lake/"):
        if version["ETag"] in world.damaged:
            continue
        if version["Key"].endswith(".parquet") and (version["IsLatest"] or not current_only):
            if version["ETag"] not in _texts:
                _texts[version["ETag"]] = _read_parquet(bucket.read(version)["Body"])
            yield version["Key"], _texts[version["ETag"]]
