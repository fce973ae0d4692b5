"""Open and configure DuckDB for querying the Parquet files on S3.

DuckDB's extensions are loaded from installed Python packages, and are never downloaded. DuckDB is used only for
queries. Moves between tiers use the lossless codecs in `stores/postgres/copy/` and `stores/parquet/`.
"""

from __future__ import annotations

import atexit
import functools
import gc
import hashlib
import importlib.util
import json
import re
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import duckdb
import pyarrow as pa

from tiering import errors
from tiering.config.proxies import exempt_own_servers, own_host
from tiering.model.buckets import describe_location
from tiering.model.time_settings import TimeSettings
from tiering.settings import read_ca_bundle
from tiering.stores.hints import MOVED_LAKE_HINT
from tiering.stores.objects.lake_directory import LakeDirectory
from tiering.stores.ports import Bucket, S3Credentials

Connection = duckdb.DuckDBPyConnection

FILE_EXTENSIONS = ("httpfs",)
IS_VERSION_1 = duckdb.__version__.startswith("1.")

# The commands, the fork server and many web applications call `gc.freeze`. If DuckDB's objects are then never
# collected, version 1.5 aborts the process as it exits, and version 2 prints each of them as a leak.
atexit.register(gc.unfreeze)

OFFLINE_CONFIG: dict[str, str | bool | int | float | list[str]] = {
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    # This also selects the format of `parse_sql`'s syntax trees, so that DuckDB 1.5 and 2 use the same one.
    "storage_compatibility_version": "v1.4.0",
}

SESSION_SETTINGS = "SET enable_progress_bar = false; SET enable_caching_operators = false"
"""Turns off DuckDB's progress bar and its caching operators.

The bar would mix with Tiering's output. A caching filter or join buffers 2,048 rows of any size, which can exceed the
memory limit.
"""

_VERSION_1_SETTINGS = (
    "regex_match_operator_semantics = 'full'",
    "error_on_division_by_zero = false",
    "lambda_syntax = 'ENABLE_SINGLE_ARROW'",
    "read_ahead_depth = 0",
)
"""Settings that make DuckDB 2 behave like DuckDB 1.5 for `~`, `1 % 0`, `x -> x + 1` and file read-ahead."""

_UNDEFINED_ARGUMENTS = {
    "sqrt": "x < 0",
    **dict.fromkeys(("ln", "log2", "log10"), "x <= 0"),
    **dict.fromkeys(("acos", "asin", "atanh"), "abs(x) > 1 AND NOT isnan(x)"),
    **dict.fromkeys(("sin", "cos", "tan"), "isinf(x)"),
    **dict.fromkeys(("gamma", "lgamma"), "x = 0"),
    "cot": "x = 0 OR isinf(x)",
}
"""The arguments for which DuckDB 1.5 raises an error, and DuckDB 2 would return NaN or infinity."""

SCRATCH_HINT = "Free disk space, or set TIERING_SCRATCH_DIR to a larger file system."
COMPACT_HINT = "If a release up to 0.3 has moved wide rows, run `tiering compact` to rewrite their large row groups."
_STORE_HINT = "Check that the lake's store is running and accepts your credentials. `tiering doctor` tests both."
_ACCESS_HINT = "Check that the lake's store accepts your credentials for reading. `tiering doctor` tests that."
_GLACIER_HINT = "Run `tiering objects restore --dataset DATASET`. `tiering doctor` names the bucket's rule that did it."
_MEMORY_HINT = f"Select fewer rows or columns, or raise `--memory` of `tiering query`. {COMPACT_HINT}"

_FILE_ERROR = re.compile(r"^(?!.*HTTP).*(parquet|corrupt|encoding|codec)", re.IGNORECASE)

_JSON_TEXT = r'(?:[^"\\\x00-\x1f]|\\["\\bfnrt]|\\u[0-9a-f]{4})*'
_BUCKET_FILES_ERROR = re.compile(
    r"^[\w :]*ConnectionError: "
    rf'(\{{"kind": "\w+", "cause": "HTTP request for {_JSON_TEXT}", "hint": "{_JSON_TEXT}"\}})$',
    re.MULTILINE,
)
"""DuckDB 1.5 starts its message with a Python exception, and DuckDB 2 ends it with one, after the traceback."""

_DENIED_REQUEST = re.compile(r"HTTP Error: (HTTP \w+ error .*\(HTTP 40[13]\b[\w ]*\)$(?:\s+\w+: .*)?)", re.MULTILINE)
"""The text of httpfs for a denied request: the request, and S3's reason if there is one, but not DuckDB's advice."""

_GLACIER_CODES = ("InvalidObjectState", "ObjectNotInActiveTierError")

_ERROR_CLASSES: tuple[tuple[type[duckdb.Error], type[errors.TieringError]], ...] = (
    (duckdb.HTTPException, errors.StoreUnavailable),
    (duckdb.ConnectionException, errors.StoreUnavailable),
    (duckdb.OutOfMemoryException, errors.StoreFull),
    (duckdb.IOException, errors.StoreUnavailable),
    (duckdb.Error, errors.PermanentError),
)


def duckdb_connection(
    objects: Bucket | None,
    *,
    memory_limit: str = "300MB",
    threads: int = 2,
    extensions: Sequence[str] = FILE_EXTENSIONS,
) -> duckdb.DuckDBPyConnection:
    """Open an in-memory DuckDB connection that can read the files in the S3 bucket `objects`. The caller closes it.

    The connection uses UTC, stores no credentials on disk, and spills to disk beyond `memory_limit`. If `objects` is
    None, S3 access can be set up later with `connect_to_lake`.
    """
    connection = duckdb.connect(
        config={**OFFLINE_CONFIG, "memory_limit": memory_limit, "threads": threads, "allow_unsigned_extensions": True}
    )
    try:
        with map_errors("open", "DuckDB"):
            connection.execute(f"SET TimeZone = 'UTC'; {SESSION_SETTINGS}")
            # Any SELECT can read settings. DuckDB cannot use a proxy URL with a password anyway.
            connection.execute("SET http_proxy = regexp_replace(current_setting('http_proxy'), '.*@.*', '')")
            if not IS_VERSION_1:
                _imitate_version_1(connection)
        if objects is not None:
            connect_to_lake(connection, objects, extensions)
    except BaseException:
        connection.close()
        raise
    return connection


def connect_to_files(connection: duckdb.DuckDBPyConnection, objects: Bucket, files: Iterable[str]) -> None:
    """Check that all `files` are in the bucket `objects`, and then give DuckDB access to that bucket.

    Without the check, DuckDB would request a file in another bucket from AWS.

    Raises:
        NotReconciled: A file is not in the bucket.
    """
    if foreign_file := next((file for file in files if not file.startswith(objects.location(""))), None):
        cause = f"this data file is not in the configured {describe_location(objects.bucket)}"
        raise errors.NotReconciled("read", foreign_file, cause, MOVED_LAKE_HINT)
    connect_to_lake(connection, objects)


def connect_to_lake(
    connection: duckdb.DuckDBPyConnection, objects: Bucket, extensions: Sequence[str] = FILE_EXTENSIONS
) -> None:
    """Give a DuckDB connection access to an S3 bucket, by loading extensions and setting credentials.

    Calling this again does nothing. The default `extensions` are enough for `read_parquet`. If the httpfs extension is
    not installed, or the credentials are temporary, DuckDB reads the files through `objects` instead.

    Raises:
        SettingsError: Another extension is not installed for this version of DuckDB.
        StoreUnavailable: The lake is a directory, and is not mounted.
    """
    if isinstance(objects, LakeDirectory):
        objects.require_bucket()
        _load_extensions(connection, [name for name in extensions if name not in FILE_EXTENSIONS])
        if objects.recorded_path and not connection.filesystem_is_registered(objects.location("").partition(":")[0]):
            _register_files(connection, objects)
        return
    with map_errors("open", "DuckDB"):
        if connection.execute("SELECT getvariable('has_lake')").fetchall()[0][0]:
            return
        keys = objects.credentials()
        if extensions == FILE_EXTENSIONS and (keys.is_renewable or _extension_path("httpfs") is None):
            _register_files(connection, objects)
        else:
            _check_signatures(tuple(extensions))
            _load_extensions(connection, extensions)
            # httpfs copies these from AWS_*. Our own key is a DuckDB secret, which no SELECT can reveal.
            for name in ("s3_access_key_id", "s3_secret_access_key", "s3_session_token"):
                connection.execute(f"SET {name} = ''")
            _create_secret(connection, objects, keys)
        connection.execute("SET VARIABLE has_lake = true")


def _register_files(connection: duckdb.DuckDBPyConnection, objects: Bucket) -> None:
    from tiering.query.stores.bucket_files import BucketFiles  # deferred: httpfs needs no fsspec

    connection.register_filesystem(BucketFiles(objects))


def _imitate_version_1(connection: duckdb.DuckDBPyConnection) -> None:
    """Make DuckDB 2 give the answers of DuckDB 1.5."""
    for setting in _VERSION_1_SETTINGS:
        with suppress(duckdb.CatalogException):  # a later version may remove a deprecated setting
            connection.execute(f"SET {setting}")
    # NaN is greater than any number, so a filter such as `sqrt(x) > 100` would select the negative values. The setting
    # `ieee_floating_point_ops` restores the errors too, but it also changes the result of a division by zero.
    for name, condition in _UNDEFINED_ARGUMENTS.items():
        test = re.sub(r"\bx\b", "x::DOUBLE", condition)
        problem = f"error('{name} is undefined for ' || x::DOUBLE)"
        connection.execute(f"CREATE MACRO {name}(x) AS CASE WHEN {test} THEN {problem} ELSE system.main.{name}(x) END")
    quotient = "CASE WHEN b::DOUBLE = 1 THEN error('log is undefined for base 1') ELSE log10(x) / log10(b) END"
    connection.execute(f"CREATE MACRO log(x) AS log10(x), (b, x) AS {quotient}")


@functools.cache
def _check_signatures(extensions: tuple[str, ...]) -> None:
    """Have DuckDB verify the signatures of its extensions only once per process, because each check takes 0.2 s.

    The verified libraries stay loaded in the process, so later connections can run the same code without a check.
    """
    with duckdb.connect(config=OFFLINE_CONFIG) as connection:
        connection.execute("SET enable_progress_bar = false")
        _load_extensions(connection, extensions)


def _load_extensions(connection: duckdb.DuckDBPyConnection, extensions: Sequence[str]) -> None:
    for name in extensions:
        if (path := _extension_path(name)) is None:
            cause = f"the Python package with this extension is not installed for DuckDB {duckdb.__version__}"
            hint = f"Install duckdb-extension-{name}=={duckdb.__version__}."
            raise errors.SettingsError("load extension", name, cause, hint)
        with map_errors("load extension", name):
            connection.load_extension(str(path))


def set_time_zone(connection: duckdb.DuckDBPyConnection, time_zone: str) -> None:
    """Set the time zone for subsequent statements on a DuckDB connection."""
    with map_errors("set the time zone of", "DuckDB"):
        connection.execute("SET TimeZone = ?", [time_zone])


def choose_time_zone(connection: duckdb.DuckDBPyConnection, times: TimeSettings) -> str:
    """Return PostgreSQL's time zone if DuckDB gives that name the same meaning, and otherwise UTC."""
    if times.is_utc:
        return "UTC"
    try:
        with in_time_zone(connection, times.time_zone):
            (chosen,) = connection.execute("SELECT current_setting('TimeZone')").fetchall()[0]
    except errors.PermanentError:
        return "UTC"
    # DuckDB turns 'UTC+8' into a zone east of Greenwich. In PostgreSQL that zone is in the west.
    return times.time_zone if chosen == times.time_zone else "UTC"


@contextmanager
def in_time_zone(connection: duckdb.DuckDBPyConnection, time_zone: str) -> Iterator[None]:
    """Set DuckDB's time zone for the duration of the `with` block, and then reset it to UTC."""
    if time_zone == "UTC":
        yield
        return
    set_time_zone(connection, time_zone)
    try:
        yield
    finally:
        set_time_zone(connection, "UTC")


def run_select(connection: duckdb.DuckDBPyConnection, statement: str, parameters: Sequence[object] = ()) -> Any:
    """Start a query whose result is then read with `to_arrow_table` or `to_arrow_reader`.

    In DuckDB 2, `execute` keeps the whole result in memory. In DuckDB 1.5, `sql` does so if there are parameters.
    """
    return connection.execute(statement, parameters) if IS_VERSION_1 else connection.sql(statement, params=parameters)


def create_probe(connection: duckdb.DuckDBPyConnection, name: str) -> tuple[Callable[[str], str], Callable[[], bool]]:
    """Return a function that builds a probe's SQL for a column, and one that says whether DuckDB has evaluated a probe.

    A probe's value is never negative. DuckDB 2 may also evaluate it while planning, if a column's statistics make its
    argument a constant.
    """
    if IS_VERSION_1:
        connection.execute(f"CREATE TEMP SEQUENCE {name}")
        probe = f"nextval('{name}')"
        return lambda _: probe, lambda: bool(connection.execute(f"SELECT {probe} > 1").fetchall()[0][0])
    # If a statement uses a sequence, DuckDB 2 keeps its whole result in memory and renames repeated columns.
    called = threading.Event()

    def note_call(numbers: object) -> object:
        called.set()
        return numbers

    options: dict[str, Any] = {"parameters": ["INTEGER"], "return_type": "INTEGER", "type": "arrow"}
    # If a function with side effects is in a correlated subquery, DuckDB 2 joins the outer tables without their
    # conditions. Without side effects, the argument must depend on the row, or the call is made while planning.
    connection.create_function(name, note_call, side_effects=False, **options)
    return lambda column: f"{name}(({column} IS NULL)::INTEGER)", called.is_set


def parse_sql(connection: duckdb.DuckDBPyConnection, statement: str) -> dict[str, Any]:
    """Parse SQL with DuckDB, and return the syntax tree, or a dict that describes the syntax error."""
    with map_errors("parse", "SQL"):
        ((tree,),) = connection.execute("SELECT json_serialize_sql($1::VARCHAR)", [statement]).fetchall()
    return dict(json.loads(tree, object_hook=None if IS_VERSION_1 else _if_as_case))


def _if_as_case(node: dict[str, Any]) -> dict[str, Any]:
    """Turn `if(a, b, c)` into CASE, as DuckDB 1.5's parser does, so that its result keeps the type of b and c."""
    if node.get("class") != "FUNCTION" or node["function_name"].lower() != "if" or len(node["children"]) != 3:
        return node
    condition, value, other_value = node["children"]
    checks = [{"when_expr": condition, "then_expr": value}]
    place = {key: node[key] for key in ("alias", "query_location")}
    return place | {"class": "CASE", "type": "CASE_EXPR", "case_checks": checks, "else_expr": other_value}


def list_token_starts(statement: str) -> list[bytes]:
    """List the first byte of each token in a SQL statement, without parsing the statement."""
    encoded = statement.encode()
    return [encoded[offset : offset + 1] for offset, _ in duckdb.tokenize(statement)]


def query_text(connection: duckdb.DuckDBPyConnection, select: Mapping[str, Any]) -> str:
    """Return the SQL of a SELECT's syntax tree."""
    tree = json.dumps({"error": False, "statements": [{"node": select}]})
    with map_errors("write", "SQL"):
        return str(connection.execute("SELECT json_deserialize_sql($1::JSON)", [tree]).fetchall()[0][0])


def expression_text(connection: duckdb.DuckDBPyConnection, expression: Mapping[str, Any]) -> str:
    """Return the SQL of an expression's syntax tree, which is also the name of its column in a result."""
    return select_text(connection, [expression]).removeprefix("SELECT ")


def select_text(connection: duckdb.DuckDBPyConnection, expressions: Sequence[Mapping[str, Any]]) -> str:
    """Return the SQL text `SELECT a, b, …` for the syntax trees of several expressions."""
    select = parse_sql(connection, "SELECT 1")["statements"][0]["node"]
    return query_text(connection, select | {"select_list": expressions})


def allow_files(connection: duckdb.DuckDBPyConnection, files: Sequence[str]) -> None:
    """Add `files` to the paths that DuckDB may still read after `lock_down` has disabled its file access."""
    with map_errors("allow", "lake files"):
        connection.execute(
            "SET allowed_paths = list_concat(current_setting('allowed_paths'), $1::VARCHAR[])", [list(files)]
        )


def hash_files(connection: duckdb.DuckDBPyConnection, files: Sequence[str]) -> dict[str, str]:
    """Read small Parquet files through DuckDB, and return the SHA-256 of each by file name.

    DuckDB caches the files, so querying them afterwards needs no further S3 request.
    """
    with map_errors("read", "lake files"):
        contents = connection.execute("SELECT filename, content FROM read_blob($1)", [list(files)]).fetchall()
    locations = {reported_name(location): location for location in files}
    return {locations[reported_name(name)]: hashlib.sha256(content).hexdigest() for name, content in contents}


def reported_name(location: str) -> str:
    """Return a file's URL without `file://`, which DuckDB omits from errors and mostly from the column `filename`."""
    return location.removeprefix("file://")


def is_missing_file(error: errors.TieringError) -> bool:
    """Return whether an error from `map_errors` says that an S3 object or a file does not exist."""
    return any(text in error.cause for text in ("404", "No files found", "No such file"))


def hash_object(objects: Bucket, key: str) -> str:
    """Download a small S3 object through DuckDB, as a query would, and return its SHA-256."""
    with duckdb_connection(objects, threads=1) as connection:
        return hash_files(connection, [objects.location(key)]).get(objects.location(key), "")


def lock_down(connection: duckdb.DuckDBPyConnection) -> None:
    """Permanently block a DuckDB connection's access to files, hosts, extensions and settings, except for spilling.

    Source: https://duckdb.org/docs/stable/operations_manual/securing_duckdb/overview
    """
    with map_errors("lock", "DuckDB"):
        connection.execute("SET enable_external_access = false")
        connection.execute("SET lock_configuration = true")


def _create_secret(connection: duckdb.DuckDBPyConnection, objects: Bucket, keys: S3Credentials) -> None:
    """Give DuckDB the object store's address and credentials, in memory only.

    Values go through variables: CREATE SECRET takes no parameters, and a key in the SQL could leak into an error.
    """
    endpoint = objects.endpoint
    address = urlsplit(endpoint.url)
    values = {
        "key": keys.access_key,
        "secret": keys.secret_key,
        "token": keys.token or "",
        "endpoint": address.netloc + address.path,
        "style": "vhost" if endpoint.addressing == "virtual" else "path",
        "region": objects.region,
        "scope": objects.location(""),
    }
    with map_errors("give credentials to", "DuckDB"):
        connection.execute("SET allow_persistent_secrets = false")
        if own_host(endpoint.url):
            exempt_own_servers(endpoint.url)
            connection.execute("SET http_proxy = ''")  # DuckDB fails on a value that it cannot parse, even if unused
        if address.scheme == "https" and (ca_file := endpoint.ca_file or read_ca_bundle()):
            connection.execute("SET GLOBAL ca_cert_file = $1", [ca_file])
        for name, value in values.items():
            connection.execute(f"SET VARIABLE tiering_{name} = $1", [value])
        try:
            connection.execute(
                f"""CREATE OR REPLACE SECRET tiering (TYPE s3, USE_SSL {address.scheme == "https"},
                    KEY_ID getvariable('tiering_key'), SECRET getvariable('tiering_secret'),
                    SESSION_TOKEN getvariable('tiering_token'), URL_STYLE getvariable('tiering_style'),
                    ENDPOINT getvariable('tiering_endpoint'), REGION getvariable('tiering_region'),
                    SCOPE getvariable('tiering_scope'))"""
            )
        finally:
            for name in values:
                connection.execute(f"RESET VARIABLE tiering_{name}")


@contextmanager
def map_errors(operation: str, subject: str) -> Iterator[None]:
    """Map DuckDB's exceptions to `tiering.errors`."""
    try:
        yield
    except duckdb.Error as exc:
        if failed_request := _describe_failed_request(operation, subject, str(exc)):
            raise failed_request from None
        family = next(error_class for duckdb_class, error_class in _ERROR_CLASSES if isinstance(exc, duckdb_class))
        cause = " ".join(str(exc).split())
        if family is errors.StoreFull:
            hint = SCRATCH_HINT if "max_temp_directory_size" in cause else _MEMORY_HINT
            raise family(operation, subject, cause.partition(" Possible solutions")[0], hint) from exc
        raise family(operation, subject, cause, _STORE_HINT if "Could not connect" in cause else "") from exc


def _describe_failed_request(operation: str, subject: str, message: str) -> errors.TieringError | None:
    """Return the error for a request that failed in `BucketFiles` or was denied to httpfs, or None for other errors."""
    if match := _BUCKET_FILES_ERROR.search(message):
        failure = json.loads(match[1])
        if failure["kind"] == errors.InDeepArchive.__name__:
            return errors.InDeepArchive(operation, subject, failure["cause"], failure["hint"])
        if failure["kind"] == errors.AccessDenied.__name__:
            return errors.AccessDenied(operation, subject, failure["cause"], failure["hint"] or _ACCESS_HINT)
        # An error without a class of its own, such as an expired temporary key, has a more useful hint.
        hint = failure["hint"] if failure["kind"] == errors.PermanentError.__name__ else ""
        return errors.StoreUnavailable(operation, subject, failure["cause"], hint or _STORE_HINT)
    # DuckDB's own text would blame the credentials. Other errors may quote a value that looks like such a code.
    if "HTTP Error: " in message and any(code in message for code in _GLACIER_CODES):
        cause = "a Parquet file is in Glacier, although Tiering has not archived it"
        return errors.InDeepArchive(operation, subject, cause, _GLACIER_HINT)
    if match := _DENIED_REQUEST.match(message):
        return errors.AccessDenied(operation, subject, " ".join(match[1].split()).removesuffix("."), _ACCESS_HINT)
    return None


@contextmanager
def map_stream_errors(operation: str, subject: str) -> Iterator[None]:
    """Map DuckDB's errors like `map_errors`, including those of streamed results, which Arrow raises as OSError."""
    classes = {"Out of Memory": duckdb.OutOfMemoryException, "HTTP": duckdb.HTTPException, "IO": duckdb.IOException}
    with map_errors(operation, subject):
        try:
            yield
        except (OSError, pa.ArrowException) as exc:
            raise classes.get(str(exc).partition(" Error")[0], duckdb.Error)(str(exc)) from exc


def is_decoding_error(error: BaseException) -> bool:
    """Return whether an error from `map_errors` may have been caused by a damaged file.

    DuckDB has no exception class for damage, and its messages rarely identify it.
    """
    while error.__cause__ is not None and not isinstance(error, duckdb.Error):
        error = error.__cause__
    if type(error) in (duckdb.Error, duckdb.InternalException):
        return True
    file_errors = (duckdb.InvalidInputException, duckdb.NotImplementedException, duckdb.IOException)
    return type(error) in file_errors and _FILE_ERROR.search(str(error)) is not None


def _extension_path(name: str) -> Path | None:
    """Return the file of an extension, or None if its wheel is not installed for this version of DuckDB."""
    spec = importlib.util.find_spec(f"duckdb_extension_{name}")
    if spec is None or spec.origin is None:
        return None
    path = Path(spec.origin).parent / "extensions" / f"v{duckdb.__version__}" / f"{name}.duckdb_extension"
    return path if path.exists() else None
