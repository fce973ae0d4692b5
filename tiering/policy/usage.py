"""Find out which database servers and which other files a policy file refers to.

Tiering starts, monitors and schedules work for only the servers that the policy uses.
"""

from __future__ import annotations

from collections.abc import Iterator

from tiering.model.scaling import Scaled
from tiering.policy.reader import PolicyKey, read_sections

POSTGRESQL = "postgresql"
MONGODB = "mongodb"
REDIS = "redis"
S3 = "s3"
REQUIRED_STORES = frozenset({POSTGRESQL, S3})
"""The stores that every installation needs: PostgreSQL for Tiering's metadata, and S3 for the Parquet files."""
OPTIONAL_STORES = (MONGODB, REDIS)
CACHE = "cache"
"""The top-level policy key that enables the client library's Redis cache: `cache: redis`."""


def used_stores(text: str, file: str) -> frozenset[str]:
    """Return the stores that a policy file uses, out of postgresql, mongodb, redis and s3.

    Raises:
        PolicyError: the text is not YAML. Nothing else is validated.
    """
    return REQUIRED_STORES | set(keys_by_store(text, file))


def keys_by_store(text: str, file: str) -> dict[str, list[str]]:
    """Return the keys of the policy file that refer to MongoDB, and the keys that refer to Redis, by server type.

    A server type that the file does not use is omitted.
    """
    keys: dict[str, list[str]] = {}
    for key, store in _store_mentions(read_sections(text, PolicyKey(file))):
        if isinstance(store, str) and store in OPTIONAL_STORES:
            keys.setdefault(store, []).append(key)
    return keys


def referenced_files(text: str, file: str) -> list[str]:
    """Return the paths of the data quality suites and SQL scripts that a policy file refers to, exactly as written
    there.
    """
    bodies = map(_mapping_or_empty, _mapping_or_empty(read_sections(text, PolicyKey(file)).get("datasets")).values())
    values = (body.get(key) for body in bodies for key in ("suite", "schema"))
    return sorted({value for value in values if isinstance(value, str) and ("." in value or "/" in value)})


def hot_store(dataset_body: object) -> object:
    """Return the hot database type of an unparsed dataset entry: its `hot` key, or else the default. It is not
    validated.
    """
    fields = _mapping_or_empty(dataset_body)
    return fields.get("hot", MONGODB if "collection" in fields else POSTGRESQL)


def _store_mentions(document: dict[str, object]) -> Iterator[tuple[str, object]]:
    """Yield `(key path, value)` for each place in a policy file that can name a server type, such as `mongodb` or
    `redis`.
    """
    yield CACHE, document.get(CACHE)
    for name, body in _mapping_or_empty(document.get("datasets")).items():
        yield f"datasets.{name}", hot_store(body)
    for store in _mapping_or_empty(document.get("backup_strategy")):
        yield f"backup_strategy.{store}", store
    if Scaled.REDIS in _mapping_or_empty(document.get("auto_scaling")):
        yield f"auto_scaling.{Scaled.REDIS}", REDIS
    recovery = _mapping_or_empty(document.get("disaster_recovery"))
    for name, body in _mapping_or_empty(recovery.get("components")).items():
        for probe in body if isinstance(body, list) else [body]:
            yield f"disaster_recovery.components.{name}", _mapping_or_empty(probe).get("store")
    for number, body in _mapping_or_empty(recovery.get("tiers")).items():
        components = _mapping_or_empty(body).get("components")
        for component in components if isinstance(components, list) else ():
            yield f"disaster_recovery.tiers.{number}", component


def _mapping_or_empty(value: object) -> dict[object, object]:
    return value if isinstance(value, dict) else {}
