"""Store and read the results of data quality checks, in the JSON format of Great Expectations.

Each result is stored in two parts. The first has the verdicts and counts, and contains no values from rows. The second,
the *samples*, has everything that may contain such values: failing rows, observed values such as a maximum, and
exception messages. The samples can therefore be erased or hidden without a search, and the result stays valid.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from itertools import islice
from typing import Any
from urllib.parse import quote, urlsplit

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.settings import Settings
from tiering.stores.ledger import validations
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.ledger.validations import ResultRecord
from tiering.stores.postgres.connection import Postgres

RESULT_BYTES_MAX = 256 << 10
SAMPLES_BYTES_MAX = 64 << 10
RESULTS_MAX = 1000
"""How many passed and how many failed data quality results are kept per dataset, besides those of quarantined data."""

DATA_DOCS_PATH = "/data-docs/"
NO_DATA_DOCS_LINK = (
    "To get links to Data Docs, run `tiering monitor` and set TIERING_MONITOR_EXTERNAL_URL to its address."
)

_COUNT_FIELDS = frozenset((
    *("element_count", "missing_count", "missing_percent", "unexpected_index_column_names"),
    *("unexpected_count", "unexpected_percent", "unexpected_percent_total", "unexpected_percent_nonmissing"),
))  # fmt: skip
_OBSERVES_NO_VALUE = (
    *("expect_table_", "unexpected_rows_expectation", "expect_column_proportion_", "expect_column_unique_value_count_"),
    *("expect_column_values_to_be_of_type", "expect_column_values_to_be_in_type_list"),
)
_NO_EXCEPTION = {"raised_exception": False, "exception_message": None, "exception_traceback": None}
_HIDDEN_EXCEPTION = {"raised_exception": True, "exception_message": "(not shown)", "exception_traceback": ""}
_SAMPLE_LIMITS = ((20, 500), (5, 200), (2, 80))
_ARGUMENT_LIMITS = ((1000, 10_000), (50, 1000), (5, 200))
"""Increasingly strict (list length, text length) limits, which are tried in turn until the stored JSON is small
enough.
"""

_KEYS_MAX = 200
_DEPTH_MAX = 12

Json = dict[str, Any]


@dataclass(frozen=True, slots=True)
class StoredResult:
    """A data quality result that was read from Tiering's metadata tables.

    Attributes:
        validation: The JSON of an `ExpectationSuiteValidationResult`.
        samples: The status of the sample rows: "shown", "none", "removed" by an erasure or a delete, or "withheld" from
            this reader.
        of_unit: All stored results for the same time range.
    """

    record: ResultRecord
    validation: Json
    samples: str
    of_unit: tuple[ResultRecord, ...]


def store_result(connection: Connection, move: MoveRecord, validation: Mapping[str, Any] | None, passed: bool) -> None:
    """Save the result of a move's data quality checks in the caller's transaction, replacing that of an earlier
    attempt.
    """
    if validation is None:
        return
    results = validation["results"]
    suite = str(validation.get("suite_name", ""))
    result, samples = split_samples(validation)
    # Another server encoding may lack characters of the suite's name or of a sample.
    if connection.get_parameter_status("server_encoding") != "UTF8":
        suite = _escape_non_ascii(suite)
        result = _escape_non_ascii(result)
        samples = samples and _escape_non_ascii(samples)
    failure_count = sum(1 for expectation in results if not expectation["success"])
    summary = (suite, len(results), failure_count, passed)
    validations.put_result(connection, move, summary, result, samples)


def _escape_non_ascii(text: str) -> str:
    """Replace non-ASCII characters with JSON escapes."""
    return "".join(char if char.isascii() else json.dumps(char)[1:-1] for char in text)


def read_result(
    database: Postgres, unit: str, transition: str | None = None, *, with_samples: bool = True
) -> StoredResult:
    """Read the data quality result of a time range, for one kind of move or else the newest. Raise NotFound if there is
    none.
    """
    with database.transaction("read the result of", unit, read_only=True) as connection:
        records = validations.list_results(connection, unit.partition("/")[0], unit)
        records.sort(key=lambda record: record.checked_at, reverse=True)
        record = next((record for record in records if transition in (None, record.transition)), None)
        validation = record and validations.read_result(connection, record)
        if not record or not validation:
            cause = f"no {transition + ' ' if transition else ''}validation result is stored"
            hint = (
                "Either the data quality check of this time range has not run, or the data has expired, or newer "
                "results have replaced this result. To list the stored results, run `tiering results list`."
            )
            raise errors.NotFound("read the result of", unit, cause, hint)
        may_see_samples = with_samples and validations.can_read_table(connection, validations.SAMPLES)
        samples = validations.read_samples(connection, record) if may_see_samples else None

    if not validation["meta"].pop("has_samples"):
        state = "none"
    elif samples:
        state = "shown"
    elif may_see_samples:
        state = "removed"
    else:
        state = "withheld"
    run = {"run_name": f"{record.transition} {unit}", "run_time": record.checked_at.isoformat()}
    validation["meta"] = {"run_id": run, "batch_spec": {"data_asset_name": unit}} | validation["meta"]
    return StoredResult(record, join_samples(validation, samples or {}), state, tuple(records))


def list_results(database: Postgres, dataset: str | None, *, only_failed: bool, limit: int) -> list[ResultRecord]:
    """List the stored data quality results: first those of quarantined time ranges, and then the newest."""
    with database.transaction("list", "validation results", read_only=True) as connection:
        return validations.list_results(connection, dataset, only_failed=only_failed, limit=limit)


def newest_by_unit(database: Postgres, dataset: str) -> dict[str, ResultRecord]:
    """Return the newest data quality result of each time range, by name. Empty if the database role may not read
    results.
    """
    with database.transaction("list results of", dataset, read_only=True) as connection:
        records = validations.list_results(connection, dataset) if validations.can_read_table(connection) else []
    return {record.unit: record for record in sorted(records, key=lambda record: record.checked_at)}


def describe_result(settings: Settings, record: ResultRecord) -> Json:
    """Return the summary of a data quality result, with a link to its report page, for the output of commands."""
    return asdict(record) | {"data_docs": data_docs_url(settings, result_page(record.unit, record.transition))}


def to_text(validation: Json) -> str:
    """Format a data quality result as indented JSON, with terminal control characters escaped."""
    text = json.dumps(validation, indent=2, ensure_ascii=False)
    return "".join(char if char.isprintable() or char == "\n" else json.dumps(char)[1:-1] for char in text)


def result_page(unit: str, transition: str = "") -> str:
    """Return the relative URL of a time range's data quality report. Without `transition`, it shows the newest
    result.
    """
    return quote(f"validations/{unit}/{transition}".rstrip("/"))


def index_page(dataset: str) -> str:
    """Return the relative URL of the page that lists a dataset's data quality results."""
    return f"?dataset={quote(dataset)}"


def data_docs_url(settings: Settings, page: str = "") -> str | None:
    """Return the URL of a data quality report page, without credentials, or None if the monitor's address is
    unknown.
    """
    try:
        url = urlsplit(settings.monitor_external_url or settings.monitor_url or "")
    except ValueError:
        return None
    if url.scheme not in ("http", "https") or not url.hostname:
        return None
    root = f"{url.scheme}://{url.netloc.rpartition('@')[2]}{url.path.rstrip('/')}"
    return f"{quote(root, safe=':/[]%')}{DATA_DOCS_PATH}{page}"


def split_samples(validation: Mapping[str, Any]) -> tuple[str, str | None]:
    """Split a data quality result into two JSON texts of limited size: one without any row values, and one with the
    samples.

    Long lists and texts are shortened first. If that is not enough, expectations are left out, starting with those that
    passed. The statistics still count them.
    """
    parts = [_split_result(result) for result in validation["results"]]
    head = {key: value for key, value in validation.items() if key != "results"}
    if len(_dump_json(head)) > SAMPLES_BYTES_MAX:
        head = _shorten_value(head, *_ARGUMENT_LIMITS[1])
    head["meta"] = {**(head.get("meta") or {}), "has_samples": any(sample for _, sample in parts)}

    if len(text := _dump_json(head | {"results": [bare_result for bare_result, _ in parts]})) <= RESULT_BYTES_MAX:
        kept_items = dict(enumerate(bare_result for bare_result, _ in parts))
    else:
        # The margin is for the keys `results` and `results_omitted`, which are added below.
        space = RESULT_BYTES_MAX - len(_dump_json(head)) - 100
        kept_items = _shorten_to_fit(
            {index: bare_result for index, (bare_result, _) in _sort_failed_first(parts)}, _ARGUMENT_LIMITS, space
        )
        head["meta"]["results_omitted"] = len(parts) - len(kept_items)
        text = _dump_json(head | {"results": [kept_items[index] for index in sorted(kept_items)]})

    # Samples are keyed by their position in the stored list, which shifts when expectations are omitted.
    places = {index: place for place, index in enumerate(sorted(kept_items))}
    samples = {
        places[index]: sample for index, (_, sample) in _sort_failed_first(parts) if sample and index in kept_items
    }
    if not samples:
        return text.decode(), None
    kept_samples = _shorten_to_fit(samples, _SAMPLE_LIMITS, SAMPLES_BYTES_MAX)
    return text.decode(), _dump_json(kept_samples).decode()


def join_samples(validation: Json, samples: Mapping[str, Json]) -> Json:
    """Put the separately stored sample rows back into a data quality result. This reverses `split_samples`."""
    results = list(validation["results"])
    for index, sample in samples.items():
        bare_result = results[int(index)]
        results[int(index)] = bare_result | sample | {"result": bare_result["result"] | sample.get("result", {})}
    return validation | {"results": results}


def observes_no_value(result: Mapping[str, Any]) -> bool:
    """Return whether an expectation's observed value is free of row data: a count, a type or column names."""
    return bool(result["expectation_config"]["type"].startswith(_OBSERVES_NO_VALUE))


def _split_result(result: Mapping[str, Any]) -> tuple[Json, Json]:
    """Split one expectation's result into a part known to contain no row values, and the rest (the sample)."""
    safe_fields = _COUNT_FIELDS | {"observed_value"} if observes_no_value(result) else _COUNT_FIELDS
    outcome = result.get("result") or {}
    values = {key: value for key, value in outcome.items() if key not in safe_fields and value not in (None, [], {})}
    exception = _first_exception(result.get("exception_info") or {})
    bare_result = {
        "success": result["success"],
        "expectation_config": result["expectation_config"],
        "result": {key: value for key, value in outcome.items() if key not in values},
        "meta": result.get("meta") or {},
        "exception_info": _HIDDEN_EXCEPTION if exception else _NO_EXCEPTION,
    }
    return bare_result, {key: value for key, value in (("result", values), ("exception_info", exception)) if value}


def _first_exception(info: Mapping[str, Any]) -> Json:
    """Return the first exception. Great Expectations reports either a single one or one per metric."""
    infos = [info] if "raised_exception" in info else [entry for entry in info.values() if isinstance(entry, Mapping)]
    exception = next((entry for entry in infos if entry.get("raised_exception")), None)
    if not exception:
        return {}
    text_keys = ("exception_message", "exception_traceback")
    return {"raised_exception": True} | {key: str(exception.get(key) or "") for key in text_keys}


def _sort_failed_first(parts: list[tuple[Json, Json]]) -> list[tuple[int, tuple[Json, Json]]]:
    return sorted(enumerate(parts), key=lambda pair: bool(pair[1][0]["success"]))


def _shorten_to_fit(
    items: Mapping[int, Json], limits: tuple[tuple[int, int], ...], size_bytes_max: int
) -> dict[int, Json]:
    """Shorten JSON items until together they fit in `size_bytes_max`. If they never do, keep the first ones that
    fit.
    """
    kept_items: dict[int, Json] = {}
    for items_max, text_max in limits:
        kept_items = {}
        space = size_bytes_max
        for index, item in items.items():
            short_item = _shorten_value(item, items_max, text_max)
            if (size := len(_dump_json(short_item)) + 12) <= space:  # with its key and separators
                kept_items[index] = short_item
                space = space - size
        if len(kept_items) == len(items):
            break
    return kept_items


def _shorten_value(value: Any, items_max: int, text_max: int, depth: int = _DEPTH_MAX) -> Any:
    """Return a value that JSON can hold, with its lists and texts cut to these lengths."""
    if value is None or isinstance(value, int) or (isinstance(value, float) and math.isfinite(value)):
        return value
    if depth and isinstance(value, Mapping):
        pairs = islice(value.items(), _KEYS_MAX)
        return {str(key): _shorten_value(item, items_max, text_max, depth - 1) for key, item in pairs}
    if depth and isinstance(value, list | tuple):
        return [_shorten_value(item, items_max, text_max, depth - 1) for item in value[:items_max]]
    text = str(value)
    return text if len(text) <= text_max else f"{text[:text_max]}…"


def _dump_json(value: Any) -> bytes:
    """Serialize to JSON without escaping non-ASCII text, so that an erasure's final search can find names.

    Lone surrogates are still escaped.
    """
    try:
        text = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=str)
    except ValueError:  # NaN or infinity
        return _dump_json(_shorten_value(value, RESULT_BYTES_MAX, RESULT_BYTES_MAX))
    return text.encode("utf-8", "backslashreplace")
