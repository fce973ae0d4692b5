"""Open and configure DuckDB for querying the Parquet files on S3.

DuckDB loads no extension, and is used only for
queries. Moves between tiers use the lossless codecs in `stores/postgres/copy/` and `stores/parquet/`.
"""

from __future__ import annotations

import atexit
import gc
import json
import re
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import duckdb
import pyarrow as pa

from tiering import errors
from tiering.model.buckets import describe_location
from tiering.model.time_settings import TimeSettings
from tiering.stores.hints import MOVED_LAKE_HINT
from tiering.stores.ledger.object_checks import LiveObject
from tiering.stores.objects.lake_directory import LakeDirectory
from tiering.stores.opening import Stores

if TYPE_CHECKING:
    from tiering.query.stores.bucket_files import BucketFiles

Connection = duckdb.DuckDBPyConnection

_file_systems: WeakKeyDictionary[Connection, BucketFiles] = WeakKeyDictionary()

# The commands, the fork server and many web applications call `gc.freeze`. If DuckDB's objects are then never
# collected, it prints each of them as a leak when the process exits.
atexit.register(gc.unfreeze)

OFFLINE_CONFIG: dict[str, str | bool | int | float | list[str]] = {
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    # This also selects the format of `parse_sql`'s syntax trees.
    "storage_compatibility_version": "v1.4.0",
}

SESSION_SETTINGS = "SET enable_progress_bar = false; SET enable_caching_operators = false"
"""Turns off DuckDB's progress bar and its caching operators.

The bar would mix with Tiering's output. A caching filter or join buffers 2,048 rows of any size, which can exceed the
memory limit.
"""

_LAKE_SETTINGS = "SET GLOBAL read_ahead_depth = 0; SET GLOBAL prefetch_all_parquet_files = true"
"""Makes DuckDB read whole column chunks, also from a directory, and only when it needs them."""

SCRATCH_HINT = "Free disk space, or set TIERING_SCRATCH_DIR to a larger file system."
COMPACT_HINT = "If the rows are wide, run `tiering compact`, which rewrites oversized row groups."
_STORE_HINT = "Check that the lake's store is running and accepts your credentials. `tiering doctor` tests both."
_ACCESS_HINT = "Check that the lake's store accepts your credentials for reading. `tiering doctor` tests that."
_MEMORY_HINT = f"Select fewer rows or columns, or raise `--memory` of `tiering query`. {COMPACT_HINT}"

_JSON_TEXT = r'(?:[^"\\\x00-\x1f]|\\["\\bfnrt]|\\u[0-9a-f]{4})*'
_BUCKET_FILES_ERROR = re.compile(
    r"^[\w :]*ConnectionError: "
    rf'(\{{"kind": "\w+", "cause": "{_JSON_TEXT}", "hint": "{_JSON_TEXT}"\}})$',
    re.MULTILINE,
)
"""DuckDB ends its message with the Python exception, after the traceback."""

_ERROR_CLASSES: tuple[tuple[type[duckdb.Error], type[errors.TieringError]], ...] = (
    (duckdb.HTTPException, errors.StoreUnavailable),
    (duckdb.ConnectionException, errors.StoreUnavailable),
    (duckdb.OutOfMemoryException, errors.StoreFull),
    (duckdb.IOException, errors.StoreUnavailable),
    (duckdb.Error, errors.PermanentError),
)


def duckdb_connection(*, memory_limit: str = "300MB", threads: int = 2) -> duckdb.DuckDBPyConnection:
    """Open an in-memory DuckDB connection. The caller closes it.

    The connection uses UTC, and spills to disk beyond `memory_limit`. It can read no lake file until `add_lake_files`.
    """
    connection = duckdb.connect(config={**OFFLINE_CONFIG, "memory_limit": memory_limit, "threads": threads})
    try:
        with map_errors("open", "DuckDB"):
            connection.execute(f"SET TimeZone = 'UTC'; {SESSION_SETTINGS}")
            # Any SELECT can read settings. The environment's proxy URL may have a password.
            connection.execute("SET http_proxy = ''")
    except BaseException:
        connection.close()
        raise
    return connection


def add_lake_files(connection: duckdb.DuckDBPyConnection, stores: Stores, files: Iterable[LiveObject]) -> None:
    """Let a DuckDB connection read these files. Every byte is checked before DuckDB gets it.

    Raises:
        NotReconciled: A file is not in the configured lake.
        StoreUnavailable: The lake is a directory, and is not mounted.
    """
    from tiering.query.stores.bucket_files import BucketFiles  # deferred: a query of hot rows needs no fsspec

    objects = stores.objects
    if isinstance(objects, LakeDirectory):
        objects.require_bucket()
    if connection not in _file_systems:
        _file_systems[connection] = BucketFiles(objects.location("").partition(":")[0])
        with map_errors("open", "DuckDB"):
            connection.register_filesystem(_file_systems[connection])
            connection.execute(_LAKE_SETTINGS)
    for file in files:
        if not file.location.startswith(objects.location("")):
            cause = f"this data file is not in the configured {describe_location(objects.bucket)}"
            raise errors.NotReconciled("read", file.location, cause, MOVED_LAKE_HINT)
        _file_systems[connection].add(stores, file)


def forget_lake_files(connection: duckdb.DuckDBPyConnection) -> None:
    """Undo `add_lake_files`, and drop the cached bytes of the files."""
    if connection in _file_systems:
        _file_systems[connection].clear()
    with map_errors("reset", "DuckDB"):
        connection.execute("SET enable_external_file_cache = false; SET enable_external_file_cache = true")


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

    `execute` would keep the whole result in memory.
    """
    return connection.sql(statement, params=parameters)


def create_probe(connection: duckdb.DuckDBPyConnection, name: str) -> tuple[Callable[[str], str], Callable[[], bool]]:
    """Return a function that builds a probe's SQL for a column, and one that says whether DuckDB has evaluated a probe.

    A probe's value is never negative. DuckDB 2 may also evaluate it while planning, if a column's statistics make its
    argument a constant.
    """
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
    return dict(json.loads(tree, object_hook=_if_as_case))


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


def reported_name(location: str) -> str:
    """Return a file's URL without `file://`, which DuckDB omits from errors and mostly from the column `filename`."""
    return location.removeprefix("file://")


def is_missing_file(error: errors.TieringError) -> bool:
    """Return whether an error from `map_errors` says that an S3 object or a file does not exist."""
    return any(text in error.cause for text in ("404", "No files found", "No such file"))


def lock_down(connection: duckdb.DuckDBPyConnection) -> None:
    """Permanently block a DuckDB connection's access to files, hosts, extensions and settings, except for spilling.

    Source: https://duckdb.org/docs/stable/operations_manual/securing_duckdb/overview
    """
    with map_errors("lock", "DuckDB"):
        connection.execute("SET enable_external_access = false")
        connection.execute("SET lock_configuration = true")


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
    """Return the error for a request that failed in `BucketFiles`, or None for other errors."""
    if match := _BUCKET_FILES_ERROR.search(message):
        failure = json.loads(match[1])
        if failure["kind"] == errors.InDeepArchive.__name__:
            return errors.InDeepArchive(operation, subject, failure["cause"], failure["hint"])
        if failure["kind"] == errors.CorruptCopy.__name__:
            return errors.CorruptCopy(operation, subject, failure["cause"], failure["hint"])
        if failure["kind"] == errors.AccessDenied.__name__:
            return errors.AccessDenied(operation, subject, failure["cause"], failure["hint"] or _ACCESS_HINT)
        # An error without a class of its own, such as an expired temporary key, has a more useful hint.
        hint = failure["hint"] if failure["kind"] == errors.PermanentError.__name__ else ""
        return errors.StoreUnavailable(operation, subject, failure["cause"], hint or _STORE_HINT)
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
