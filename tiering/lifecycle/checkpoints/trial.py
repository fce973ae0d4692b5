"""Find mistakes in a set of data quality rules (a suite) that would make all rows fail.

Such a suite is rejected before any data is moved.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

import pyarrow as pa
from psycopg2 import sql

from tiering import errors
from tiering.context.suite_files import (
    bad_suite_finding,
    describe_missing_columns,
    load_suite,
    suite_path,
    suite_remedy,
)
from tiering.lifecycle.checkpoints import in_gx
from tiering.lifecycle.checkpoints.in_arrow import can_evaluate
from tiering.lifecycle.checkpoints.plan import COMPILED_TYPES, compile_expectation, missing_columns
from tiering.lifecycle.checkpoints.report import exception_message
from tiering.model import Column, Dataset, Form, Kind
from tiering.policy.lint import LintFinding, PolicyFile
from tiering.policy.suites import Expectation, Suite
from tiering.stores.arrow.types import batch_type
from tiering.stores.bson.columns import RAW_COLUMN, document_columns
from tiering.stores.postgres.connection import Postgres, execute, map_errors, typed_literal

PROBLEMS_SHOWN = 5
RETRY_SECONDS = 30
"""How long the errors found in a data quality suite are cached. They expire because a missing table may be created."""

_TRIAL_TYPES = (*COMPILED_TYPES, "unexpected_rows_expectation")
"""The expectation types that can be tested on dummy data, because an error there would also occur with any real
data.
"""
_TRIAL_VALUES = {Kind.TEXT: "", Kind.EXACT_TEXT: "", Kind.BOOL: False, Kind.UUID: bytes(16)}


def field_columns(dataset: Dataset) -> tuple[Column, ...]:
    """Return the columns of a MongoDB dataset that data quality rules can check: `_id`, the time and the declared
    fields.
    """
    return tuple(column for column in document_columns(dataset) if column.name != RAW_COLUMN)


def lint_suites(policy: PolicyFile) -> Iterator[LintFinding]:
    """Yield the errors in the user's suites that can be found without knowing a table's columns."""
    for dataset in (dataset for dataset in policy.policies.datasets if dataset.suite_file and dataset.has_rows):
        with suppress(errors.PolicyError):  # `lint_suite_files` reports an unreadable file
            suite = load_suite(dataset)
            if dataset.form is Form.DOCUMENTS:
                problems = find_problems(dataset, suite, field_columns(dataset), None)
            else:
                problems = _find_invalid_expectations(suite.expectations, dataset.form)
            yield from (bad_suite_finding(dataset, problem) for problem in problems)


def find_table_problems(dataset: Dataset, columns: tuple[Column, ...], server: Postgres) -> list[str]:
    """List the mistakes in a table's data quality suite that can only be found with the table's columns and a database.

    Raise PolicyError if the suite cannot be read.
    """
    suite = load_suite(dataset)
    lint_problems = _find_invalid_expectations(suite.expectations, dataset.form) if dataset.suite_file else ()
    return [problem for problem in find_problems(dataset, suite, columns, server) if problem not in lint_problems]


def require_runnable_suite(dataset: Dataset, columns: Sequence[Column], server: Postgres) -> None:
    """Raise PolicyError if the dataset's data quality suite is unreadable, or cannot run on these columns.

    For a table, the expectations are tried on `server`.
    """
    columns = field_columns(dataset) if dataset.form is Form.DOCUMENTS else tuple(columns)
    if problems := find_problems(dataset, load_suite(dataset), columns, server):
        cause = "; ".join(problems[:PROBLEMS_SHOWN]) + ("; …" if len(problems) > PROBLEMS_SHOWN else "")
        raise errors.PolicyError(
            f"check the suite of {dataset.name}", str(suite_path(dataset)), cause, suite_remedy(dataset)
        )


_problem_cache: dict[tuple[Dataset, tuple[Column, ...]], tuple[Suite, tuple[str, ...], float]] = {}
"""A cache of `find_problems` results and their times, because a trial run can take longer than moving a few rows."""


def find_problems(
    dataset: Dataset, suite: Suite, columns: tuple[Column, ...], server: Postgres | None
) -> tuple[str, ...]:
    """Describe the expectations that cannot run on these columns. A table needs a `server` to try them on."""
    cached_suite, problems, cached_at = _problem_cache.get((dataset, columns), (None, (), 0.0))
    if cached_suite is not suite or (problems and time.monotonic() - cached_at > RETRY_SECONDS):
        problems = tuple(dict.fromkeys(_find_problems(dataset, suite, columns, server)))
        _problem_cache[dataset, columns] = suite, problems, time.monotonic()
    return problems


def _find_problems(dataset: Dataset, suite: Suite, columns: Sequence[Column], server: Postgres | None) -> list[str]:
    by_name = {column.name: column for column in columns}
    problems: list[str] = []
    gx_expectations = []
    for expectation in suite.expectations:
        absent_columns = missing_columns(expectation, by_name)
        problems += describe_missing_columns(dataset, absent_columns, list(by_name))
        check = compile_expectation(expectation, by_name, dataset.key)
        is_compiled = check is not None and (dataset.form is Form.TABLE or can_evaluate(check, ("_id",)))
        gx_expectations += [] if absent_columns or is_compiled else [expectation]
    problems += _find_invalid_expectations(gx_expectations, dataset.form)
    if not problems and dataset.form is Form.DOCUMENTS:
        problems += _try_on_a_document(
            [expectation for expectation in gx_expectations if expectation.type in _TRIAL_TYPES], columns
        )
    elif not problems and server:
        problems += _try_patterns(server, suite.expectations)
        problems += _try_on_no_rows(
            server, [expectation for expectation in gx_expectations if expectation.type in _TRIAL_TYPES], columns
        )
    return problems


def _find_invalid_expectations(expectations: Sequence[Expectation], form: Form) -> tuple[str, ...]:
    """List the expectations that have an unknown type or invalid arguments, including `min_value` above `max_value`."""
    if not expectations:
        return ()
    problems = in_gx.find_problems([expectation.to_json() for expectation in expectations], has_sql=form is Form.TABLE)
    for expectation in expectations:
        lowest = expectation.kwargs.get("min_value")
        highest = expectation.kwargs.get("max_value")
        if isinstance(lowest, int | float) and isinstance(highest, int | float) and lowest > highest:
            problems.append(f"{expectation.rule}: min_value is greater than max_value")
    return tuple(problems)


def _try_patterns(server: Postgres, expectations: Iterable[Expectation]) -> list[str]:
    problems = []
    for expectation in expectations:
        if expectation.kwargs.get("condition_parser") == "pandas":  # evaluated by Python
            continue
        for pattern in filter(None, (expectation.kwargs.get("regex"), *(expectation.kwargs.get("regex_list") or ()))):
            with server.transaction("try", expectation.rule, read_only=True) as connection:
                try:
                    with map_errors("try", expectation.rule):
                        execute(connection, "SELECT '' ~ %s", (str(pattern),))
                except errors.PermanentError as exc:
                    problems.append(f"{expectation.rule}: PostgreSQL rejects the pattern: {exc.cause}")
    return problems


def _try_on_no_rows(server: Postgres, expectations: Sequence[Expectation], columns: Sequence[Column]) -> list[str]:
    if not expectations:
        return []
    nulls = (
        sql.SQL("{} AS {}").format(typed_literal(None, column.pg_type), sql.Identifier(column.name))
        for column in columns
    )
    relation = sql.SQL("(SELECT {} LIMIT 0) AS trial").format(sql.SQL(", ").join(nulls))
    with server.transaction("try", "a suite", read_only=True) as connection:
        results = in_gx.validate_relation(
            connection, relation, [expectation.to_json() for expectation in expectations], ()
        )
    messages = (
        (expectation, exception_message(result)) for expectation, result in zip(expectations, results, strict=True)
    )
    return [
        f"{expectation.rule}: {' '.join(error.split())}"
        for expectation, error in messages
        if error and "by zero" not in error
    ]


def _try_on_a_document(expectations: Sequence[Expectation], columns: Sequence[Column]) -> list[str]:
    if not expectations:
        return []
    validator = in_gx.BatchValidator([expectation.to_json() for expectation in expectations], ())
    validator.add(pa.record_batch({c.name: pa.array([_TRIAL_VALUES.get(c.kind, 0)], batch_type(c)) for c in columns}))
    messages = zip(expectations, map(exception_message, validator.results()), strict=True)
    return [f"{expectation.rule}: {' '.join(error.split())}" for expectation, error in messages if error]
