"""DuckDB over the lake, offline: its extensions come as wheels and are loaded from there, never downloaded.

Does not: move data. DuckDB reads the lake for queries; copies are made by `stores/postgres/copy/` and
`stores/parquet/`, which lose nothing.
"""

from __future__ import annotations

import functools
import importlib.util
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import duckdb

from tiering import errors
from tiering.stores.objects.s3 import S3Objects

FILES = ("httpfs",)
TABLES = ("httpfs", "avro", "iceberg")  # in this order: iceberg needs avro

OFFLINE: dict[str, str | bool | int | float | list[str]] = {
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
}

_BY_CLASS: tuple[tuple[type[duckdb.Error], type[errors.TieringError]], ...] = (
    (duckdb.HTTPException, errors.StoreUnavailable),
    (duckdb.ConnectionException, errors.StoreUnavailable),
    (duckdb.OutOfMemoryException, errors.StoreFull),
    (duckdb.IOException, errors.StoreUnavailable),
    (duckdb.Error, errors.PermanentError),
)


def duckdb_connection(
    objects: S3Objects, *, memory_limit: str = "300MB", threads: int = 2, extensions: Sequence[str] = TABLES
) -> duckdb.DuckDBPyConnection:
    """Open an in-memory DuckDB that can `iceberg_scan(metadata_location)` in this bucket's object store.

    The caller closes it. It speaks UTC, downloads nothing and keeps no secret on disk.

    Args:
        objects: the bucket, and how to reach it.
        memory_limit: e.g. "300MB"; beyond it DuckDB spills.
        threads: of one query.
        extensions: `FILES` is enough for `read_parquet`.

    Raises:
        SettingsError: an extension's wheel is missing or of another version than DuckDB.
    """
    _check_signatures(tuple(extensions))
    connection = duckdb.connect(
        config={**OFFLINE, "memory_limit": memory_limit, "threads": threads, "allow_unsigned_extensions": True}
    )
    try:
        with mapped("open", "DuckDB"):
            connection.execute("SET TimeZone = 'UTC'")
            load_extensions(connection, extensions)
            _forget_environment(connection)
            create_secret(connection, objects)
    except BaseException:
        connection.close()
        raise
    return connection


@functools.cache
def _check_signatures(extensions: tuple[str, ...]) -> None:
    """Have DuckDB check the extensions' signatures, once per process: it reads every byte, half a second for `TABLES`.

    What was checked stays mapped in the process, and later connections run it without being checked again.
    """
    with duckdb.connect(config=OFFLINE) as connection:
        load_extensions(connection, extensions)


def load_extensions(connection: duckdb.DuckDBPyConnection, extensions: Sequence[str] = TABLES) -> None:
    """Load extensions from the installed wheels; loading twice is harmless.

    Raises:
        SettingsError: a wheel is missing or of another version than DuckDB.
    """
    connection.execute("SET enable_progress_bar = false")  # it would write among what a program prints
    for name in extensions:
        path = str(_extension_path(name)).replace("'", "''")
        with mapped("load extension", name):
            connection.execute(f"LOAD '{path}'")


def _forget_environment(connection: duckdb.DuckDBPyConnection) -> None:
    """Clear what httpfs put into settings from AWS_* and HTTP_PROXY when it was loaded: any SELECT can read a setting.

    Our own key is a secret in DuckDB's sense, whose text no SELECT gives. An address of a proxy with a password in it
    is one that DuckDB cannot use anyway.
    """
    for name in ("s3_access_key_id", "s3_secret_access_key", "s3_session_token"):
        connection.execute(f"SET {name} = ''")
    connection.execute("SET http_proxy = regexp_replace(current_setting('http_proxy'), '.*@.*', '')")


def allow(connection: duckdb.DuckDBPyConnection, files: Sequence[str]) -> None:
    """Name files that can be read after `lock`, beside those named before."""
    with mapped("allow", "lake files"):
        connection.execute(
            "SET allowed_paths = list_concat(current_setting('allowed_paths'), $1::VARCHAR[])", [list(files)]
        )


def lock(connection: duckdb.DuckDBPyConnection) -> None:
    """Close files, hosts, extensions and settings to a connection for good; it still spills to its own directory.

    Source: https://duckdb.org/docs/stable/operations_manual/securing_duckdb/overview
    """
    with mapped("lock", "DuckDB"):
        connection.execute("SET enable_external_access = false")
        connection.execute("SET lock_configuration = true")


def create_secret(connection: duckdb.DuckDBPyConnection, objects: S3Objects) -> None:
    """Give DuckDB the object store's address and credentials, in memory only.

    Why by variables: CREATE SECRET takes no parameters, and a key inside the statement could end in an error text.
    """
    address, keys = urlsplit(objects.endpoint_url), objects.credentials()
    values = {
        "key": keys.access_key,
        "secret": keys.secret_key,
        "token": keys.token or "",
        "endpoint": address.netloc,
        "region": objects.region,
        "scope": f"s3://{objects.bucket}",
    }
    with mapped("give credentials to", "DuckDB"):
        connection.execute("SET allow_persistent_secrets = false")
        for name, value in values.items():
            connection.execute(f"SET VARIABLE tiering_{name} = $1", [value])
        try:
            connection.execute(
                f"""CREATE OR REPLACE SECRET tiering (TYPE s3, URL_STYLE 'path', USE_SSL {address.scheme == "https"},
                    KEY_ID getvariable('tiering_key'), SECRET getvariable('tiering_secret'),
                    SESSION_TOKEN getvariable('tiering_token'),
                    ENDPOINT getvariable('tiering_endpoint'), REGION getvariable('tiering_region'),
                    SCOPE getvariable('tiering_scope'))"""
            )
        finally:
            for name in values:
                connection.execute(f"RESET VARIABLE tiering_{name}")


@contextmanager
def mapped(operation: str, subject: str) -> Iterator[None]:
    """Turn DuckDB's exceptions into ours, naming the operation and its subject."""
    try:
        yield
    except duckdb.Error as exc:
        family = next(ours for theirs, ours in _BY_CLASS if isinstance(exc, theirs))
        raise family(operation, subject, " ".join(str(exc).split())) from exc


def _extension_path(name: str) -> Path:
    spec = importlib.util.find_spec(f"duckdb_extension_{name}")
    hint = f"Install duckdb-extension-{name}=={duckdb.__version__}."
    if spec is None or spec.origin is None:
        raise errors.SettingsError("load extension", name, "its wheel is not installed", hint)
    path = Path(spec.origin).parent / "extensions" / f"v{duckdb.__version__}" / f"{name}.duckdb_extension"
    if not path.exists():
        raise errors.SettingsError("load extension", name, f"its wheel is not for DuckDB {duckdb.__version__}", hint)
    return path
