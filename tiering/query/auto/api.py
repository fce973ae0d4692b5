"""Run a user's statement with the engine that they have chosen."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import pyarrow as pa

from tiering import errors
from tiering.model import Dataset
from tiering.model.choices import QueryEngine
from tiering.model.time_settings import TimeSettings
from tiering.policy.kinds import row_datasets
from tiering.query import api as duckdb_engine
from tiering.query.auto.collections import mentions_collection, reads_collections
from tiering.query.auto.plan.equivalents import LEFT_TO_POSTGRES, MACROS
from tiering.query.auto.plan.names import redirect_qualified_names
from tiering.query.auto.plan.steps import GROUPS_MAX, Translation, translate_statement
from tiering.query.auto.plan.tree import Unlisted
from tiering.query.auto.stores.analysis import Analysis, analyze_statement
from tiering.query.auto.stores.last_step import run_last_step
from tiering.query.decimals import NO_DECIMAL
from tiering.query.explain import ExplainMode, split_explain
from tiering.query.export.spool import ResultSpool
from tiering.query.parsing import require_short
from tiering.query.plan.syntax import BadQuery, removed_dataset_error
from tiering.query.postgres import api as postgres_engine
from tiering.query.postgres.binding import has_word, list_tiered_tables
from tiering.query.postgres.loading import QueryOptions
from tiering.query.postgres.results import conform_batch, find_result_schema
from tiering.query.postgres.stores.session import (
    ResultColumn,
    can_create_temporary_tables,
    is_misunderstood,
    is_unknown_table,
)
from tiering.query.sources import list_removed_tables
from tiering.query.statement import InexactValues
from tiering.stores.opening import Stores

_LISTING = re.compile(r"\s*(show|describe|desc)\b", re.IGNORECASE)
_CHOSEN = "this engine was chosen"
_USE_DUCKDB = "If the statement is DuckDB's SQL, add `--engine duckdb`."


@dataclass(frozen=True, slots=True)
class Answer:
    """A statement's rows, with the engine that computed them and the reason for that choice."""

    rows: pa.Table | ResultSpool
    engine: QueryEngine
    reason: str


@dataclass(frozen=True, slots=True)
class _Choice:
    """Where `auto` runs a statement on tables: in DuckDB from a `translation`, or in PostgreSQL."""

    reason: str
    translation: Translation | None = None
    columns: Sequence[ResultColumn] = ()


def run_query(
    stores: Stores, text: str, engine: QueryEngine, options: QueryOptions, spool: ResultSpool | None = None
) -> Answer:
    """Run or EXPLAIN one SELECT over all tiers. If there is a `spool`, DuckDB writes the rows to it.

    Raises:
        BadQuery: The statement is invalid, or `auto` would have to call a function with side effects.
        TieringError: As for the two engines.
    """
    if engine is QueryEngine.DUCKDB:
        return Answer(_run_as_written(stores, text, options, spool), engine, _CHOSEN)
    mode, statement = split_explain(text) if engine is QueryEngine.AUTO else (None, text)
    require_short(statement)
    redirected, aliases = redirect_qualified_names(statement, list_tiered_tables(stores))
    options = replace(options, aliases=aliases)
    if engine is QueryEngine.POSTGRES:
        return Answer(postgres_engine.query(stores, redirected, options), engine, _CHOSEN)
    if _LISTING.match(statement):
        return Answer(_run_as_written(stores, text, options, spool), QueryEngine.DUCKDB, "it lists tables or columns")
    if mentions_collection(stores, statement) and reads_collections(stores, statement):
        return _run_on_collections(stores, text, mode, options, spool)
    try:
        choice = _choose_engine(stores, redirected, aliases, options.times)
    except BadQuery as exc:
        if not is_misunderstood(exc):
            raise
        if reads_collections(stores, statement):  # PostgreSQL does not know the names of adopted collections
            return _run_on_collections(stores, text, mode, options, spool)
        raise _explain_rejection(stores, exc) from exc
    return _run_on_tables(stores, redirected, choice, mode, options, spool)


def _run_on_tables(
    stores: Stores,
    statement: str,
    choice: _Choice,
    mode: ExplainMode | None,
    options: QueryOptions,
    spool: ResultSpool | None,
) -> Answer:
    reason = choice.reason
    if choice.translation:
        try:
            return _run_translation(stores, choice, mode, options, spool)
        except BadQuery as exc:
            reason = _describe_fallback(exc)
    if mode:
        lines = postgres_engine.explain(stores, statement, options, mode)
        return Answer(_with_reason(lines, reason), QueryEngine.POSTGRES, reason)
    return Answer(postgres_engine.query(stores, statement, options), QueryEngine.POSTGRES, reason)


def _run_on_collections(
    stores: Stores, text: str, mode: ExplainMode | None, options: QueryOptions, spool: ResultSpool | None
) -> Answer:
    reason = "the statement reads collections"
    rows = _run_as_written(stores, text, options, None if mode else spool, is_strict=True)
    return Answer(_with_reason(rows, reason) if mode else rows, QueryEngine.DUCKDB, reason)


def _explain_rejection(stores: Stores, rejection: BadQuery) -> BadQuery:
    """Add the remedies that PostgreSQL cannot know to its error."""
    if not is_unknown_table(rejection):
        return BadQuery("query", "SQL", rejection.cause, f"{rejection.hint} {_USE_DUCKDB}")
    for table, name in list_removed_tables(stores).items():
        if has_word(rejection.cause, name) or has_word(rejection.cause, table):
            return removed_dataset_error(name)
    tables = ", ".join(dataset.name for dataset in row_datasets(stores.policies))
    return BadQuery("query", "SQL", rejection.cause, f"Name one of your tables or a dataset: {tables}. {_USE_DUCKDB}")


def _describe_fallback(failure: BadQuery) -> str:
    if isinstance(failure, InexactValues) or LEFT_TO_POSTGRES in failure.cause or NO_DECIMAL in failure.cause:
        return "DuckDB met a value that it does not compute exactly"
    return f"DuckDB could not finish the statement ({failure.cause.partition('LINE ')[0].strip()})"


def _choose_engine(stores: Stores, statement: str, aliases: Mapping[str, Dataset], times: TimeSettings) -> _Choice:
    try:
        with analyze_statement(stores, statement, aliases, times) as analysis:
            _refuse_side_effects(analysis)
            return _translate(analysis)
    except errors.AccessDenied as exc:
        if can_create_temporary_tables(stores.hot):
            raise
        hint = "Grant TEMPORARY on the database to Tiering's role. Or use DuckDB's SQL with `--engine duckdb`."
        raise errors.AccessDenied("query", "SQL", exc.cause, hint) from exc


def _refuse_side_effects(analysis: Analysis) -> None:
    if names := analysis.list_volatile_functions():
        cause = f"the function {names[0]} is declared VOLATILE, so it may have side effects in your database"
        raise BadQuery("query", "SQL", cause, "To call it anyway, in a read-only transaction, add `--engine postgres`.")


def _translate(analysis: Analysis) -> _Choice:
    try:
        with analysis.read_tree() as (query, catalog):
            translation = translate_statement(query, catalog)
    except Unlisted as unlisted:
        return _Choice(f"{unlisted} is not known to give the same result in DuckDB")
    except BadQuery:
        # The statement may never evaluate the expression, as in a CASE.
        return _Choice("a constant expression fails")
    reason = "everything in the statement is known to give PostgreSQL's result"
    if step := translation.last_step:
        reason = f"it computes the groups exactly, and leaves {step.reason} to PostgreSQL"
    return _Choice(reason, translation, analysis.columns)


def _run_translation(
    stores: Stores, choice: _Choice, mode: ExplainMode | None, options: QueryOptions, spool: ResultSpool | None
) -> Answer:
    """Run a translated statement. Raises BadQuery, without a warning, if PostgreSQL must run it instead."""
    assert choice.translation is not None
    step = choice.translation.last_step
    if mode or step:
        spool = None
    warnings: list[str] = []
    prefix = {None: "", ExplainMode.PLAN: "EXPLAIN ", ExplainMode.ANALYZE: "EXPLAIN ANALYZE "}[mode]
    rows = duckdb_engine.query(
        stores,
        prefix + choice.translation.text,
        now=options.now,
        memory_limit=options.memory_limit,
        progress=options.progress,
        may_use_replica=True,
        warn=warnings.append,
        is_ad_hoc=True,
        spool=spool,
        macros=MACROS,
    )
    if mode:
        rows = _with_reason(rows, choice.reason)
    elif step:
        if rows.num_rows > GROUPS_MAX:
            raise BadQuery("query", "SQL", "there are too many groups for the last step")
        rows = run_last_step(stores.hot, step, rows, choice.columns, options.times)
    else:
        rows = _conform(spool or rows, choice.columns)
    for warning in warnings:
        options.warn(warning)
    return Answer(rows, QueryEngine.DUCKDB, choice.reason)


def _conform(rows: pa.Table | ResultSpool, columns: Sequence[ResultColumn]) -> pa.Table | ResultSpool:
    """Give DuckDB's result the names and types of the PostgreSQL engine."""
    schema = find_result_schema(rows.schema, rows.to_batches(), columns)
    if schema is None:
        raise InexactValues("query", "SQL", "a date is outside the years 1 to 9999")
    convert = partial(conform_batch, schema=schema, columns=columns)
    if isinstance(rows, ResultSpool):
        rows.convert_to(schema, convert)
        return rows
    return pa.Table.from_batches(map(convert, rows.to_batches()), schema)


def _run_as_written(
    stores: Stores, text: str, options: QueryOptions, spool: ResultSpool | None, *, is_strict: bool = False
) -> pa.Table | ResultSpool:
    rows = duckdb_engine.query(
        stores,
        text,
        now=options.now,
        memory_limit=options.memory_limit,
        progress=options.progress,
        may_use_replica=True,
        warn=options.warn,
        is_ad_hoc=True,
        spool=spool,
        times=options.times,
        is_strict=is_strict,
        has_decimal_columns=True,
    )
    return spool or rows


def _with_reason(plan: pa.Table, reason: str) -> pa.Table:
    """Add the reason to the line of an EXPLAIN that names the engine."""
    lines = plan.column(0).to_pylist()
    return pa.table({"QUERY PLAN": [f"{line}: {reason}" if line.startswith("Run in ") else line for line in lines]})
