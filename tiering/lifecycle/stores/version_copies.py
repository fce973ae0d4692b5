"""Keep a copy of the history of all time ranges in the bucket, so that it outlives the ledger.

Each object has the versions that were new when one high-water mark was made, and is named after that mark.
"""

from __future__ import annotations

import hashlib
import io
import json
import logging
import re
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

from tiering import errors
from tiering.model.batching import batched
from tiering.model.marks import Mark
from tiering.model.versions import Version
from tiering.stores.limits import fetch_bytes, parse_json
from tiering.stores.objects.inventory import LANES
from tiering.stores.ports import Bucket

log = logging.getLogger(__name__)

VERSIONS_PREFIX = "_versions/"
FORMAT_VERSION = 1

_KEY = re.compile(re.escape(VERSIONS_PREFIX) + r"(\d{20})-([0-9a-f]{32})-\d+\.json")
_VERSIONS_PER_OBJECT = 10_000
_BYTES_MAX = 64 << 20


def write_version_copies(objects: Bucket, mark: Mark, versions: Sequence[Mapping[str, Any]]) -> None:
    """Write these versions to the bucket. Call this before the bucket gets `mark`."""
    for part, batch in enumerate(batched(versions, _VERSIONS_PER_OBJECT)):
        key = f"{VERSIONS_PREFIX}{mark.number:020d}-{mark.token}-{part}.json"
        data = json.dumps({"format": FORMAT_VERSION, "versions": list(batch)}).encode()
        # The key is random, so an existing object is from an attempt of this request whose response was lost.
        with suppress(errors.AlreadyExists):
            objects.put_new(key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())


def list_version_copies(objects: Bucket) -> dict[str, Mark]:
    """List the keys of the bucket's copies, each with the mark that it was written for."""
    matches = (_KEY.fullmatch(stat.key) for stat in objects.list(VERSIONS_PREFIX))
    return {match[0]: Mark(int(match[1]), match[2]) for match in matches if match}


def read_version_copies(objects: Bucket, keys: Sequence[str]) -> tuple[list[Version], bool]:
    """Read the versions in these objects. Also return whether all of the objects could be read."""
    with ThreadPoolExecutor(LANES, "versions") as pool:
        batches = list(pool.map(partial(_read_copy, objects), keys))
    return [version for batch in batches for version in batch or ()], None not in batches


def _read_copy(objects: Bucket, key: str) -> list[Version] | None:
    try:
        document = parse_json(fetch_bytes(objects, key, _BYTES_MAX), "read", key)
        return [Version.from_json(version) for version in document["versions"]]
    except errors.NotFound, errors.CorruptCopy, errors.InDeepArchive, KeyError, TypeError, ValueError:
        log.warning("%s cannot be read, so a part of the history of the moved rows is unknown.", key)
        return None
