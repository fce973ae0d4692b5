"""Run a user's statement with the engine that they or their policy have chosen."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import pyarrow as pa

from tiering import errors
from tiering.model import Dataset
from tiering.model.defaults import QueryEngine
from tiering.model.time_settings import SqlSettings
from tiering.query import api as duckdb_engine
from tiering.query.auto.plan.equivalents import LEFT_TO_POSTGRES, MACROS
from tiering.query.auto.plan.names import redirect_qualified_names
from tiering.query.auto.plan.steps import GROUPS_MAX, Translation, require_listed_as_written, translate_statement
from tiering.query.auto.plan.tree import Unlisted
from tiering.query.auto.stores.analysis import Analysis, analyze_statement
from tiering.query.auto.stores.last_step import run_last_step
from tiering.query.explain import ExplainMode, split_explain
from tiering.query.export.spool import ResultSpool
from tiering.query.parsing import require_short
from tiering.query.plan.syntax import BadQuery
from tiering.query.postgres import api as postgres_engine
from tiering.query.postgres.loading import QueryOptions
from tiering.query.postgres.results import conform_batch, find_result_schema
from tiering.query.postgres.stores.session import ResultColumn, is_misunderstood
from tiering.query.statement import InexactValues
from tiering.stores.opening import Stores

_LISTING = re.compile(r"\s*(show|describe|desc)\b", re.IGNORECASE)
_SHORT_FLOAT = re.compile(r"(::|\bas\s)\s*float\b(?!\s*\()", re.IGNORECASE)
"""A cast to `float` is one to `float8` in PostgreSQL's tree, but to `real` in DuckDB."""
_EXACT_COLUMN = re.compile(r'(\w+\.)?("_exact"|\b_exact\b)', re.IGNORECASE)
"""Tiering's own warnings suggest this column, which the temporary tables do not have."""
_USE_AUTO = "For PostgreSQL's result, add `--engine auto`."


@dataclass(frozen=True, slots=True)
class Answer:
    """A statement's rows, with the engine that computed them and the reason for that choice."""

    rows: pa.Table | ResultSpool
    engine: QueryEngine
    reason: str


@dataclass(frozen=True, slots=True)
class _Choice:
    """Where `auto` runs a statement: in DuckDB from a `translation`, in DuckDB as it is written, or in PostgreSQL.

    Attributes:
        unlisted: If DuckDB runs the statement as written, a warning about what may differ.
        rejection: PostgreSQL's error, if it does not understand the statement.
    """

    engine: QueryEngine
    reason: str
    translation: Translation | None = None
    columns: Sequence[ResultColumn] = ()
    warnings: Sequence[str] = ()
    unlisted: str = ""
    rejection: BadQuery | None = None


def run_query(
    stores: Stores, text: str, engine: QueryEngine, options: QueryOptions, spool: ResultSpool | None = None
) -> Answer:
    """Run or EXPLAIN one SELECT over all tiers. If there is a `spool`, DuckDB writes the rows to it.

    Raises:
        BadQuery: The statement is invalid, or `auto` would have to call a function with side effects.
        TieringError: As for the two engines.
    """
    if engine is QueryEngine.POSTGRES:
        return Answer(postgres_engine.query(stores, text, options), engine, "this engine was chosen")
    if engine is QueryEngine.DUCKDB:
        rows = _run_as_written(stores, text, options, spool)
        if warning := describe_unlisted(stores, text, options.settings):
            options.warn(warning)
        return Answer(rows, engine, "this engine was chosen")
    mode, statement = split_explain(text)
    require_short(statement)
    redirected, aliases = redirect_qualified_names(statement, postgres_engine.list_tiered_tables(stores))
    choice = _choose_engine(stores, redirected, aliases, options.settings)
    if choice.translation:
        try:
            return _run_translation(stores, choice, mode, options, spool)
        except BadQuery as exc:
            choice = _Choice(QueryEngine.POSTGRES, _describe_fallback(exc))
    if choice.engine is QueryEngine.POSTGRES:
        options = replace(options, aliases=aliases)
        if mode:
            lines = postgres_engine.explain(stores, redirected, options, mode)
            return Answer(_with_reason(lines, choice), choice.engine, choice.reason)
        return Answer(postgres_engine.query(stores, redirected, options), choice.engine, choice.reason)
    try:
        rows = _run_as_written(stores, text, options, None if mode else spool)
    except BadQuery as exc:
        if choice.rejection is None:
            raise
        raise _rejected_by_both(choice.rejection, exc) from exc
    if choice.unlisted:
        options.warn(choice.unlisted)
    return Answer(_with_reason(rows, choice) if mode else rows, choice.engine, choice.reason)


def _describe_fallback(failure: BadQuery) -> str:
    if isinstance(failure, InexactValues) or LEFT_TO_POSTGRES in failure.cause:
        return "DuckDB met a value that it does not compute exactly"
    return f"DuckDB could not finish the statement ({failure.cause.partition('LINE ')[0].strip()})"


def _choose_engine(stores: Stores, statement: str, aliases: Mapping[str, Dataset], settings: SqlSettings) -> _Choice:
    if _LISTING.match(statement):
        return _Choice(QueryEngine.DUCKDB, "the statement lists tables or columns")
    warnings: list[str] = []
    try:
        with analyze_statement(stores, statement, aliases, settings, warnings) as analysis:
            if name := analysis.find_duckdb_only_source():
                return _Choice(
                    QueryEngine.DUCKDB, f"only DuckDB can read {name}", unlisted=_check_as_written(analysis, statement)
                )
            _refuse_side_effects(analysis)
            if analysis.session.may_differ_in_psql(statement, settings):
                warnings.append(settings.warning)
            return _translate(analysis, warnings)
    except BadQuery as exc:
        if not is_misunderstood(exc):
            raise
        if (without_exact := _EXACT_COLUMN.sub("CAST(NULL AS text)", statement)) != statement:
            unlisted = _check_text(stores, without_exact, aliases, settings, "")
            return _Choice(QueryEngine.DUCKDB, "only DuckDB has the column _exact", unlisted=unlisted)
        reason = f"PostgreSQL does not understand the statement ({exc.cause})"
        return _Choice(QueryEngine.DUCKDB, reason, unlisted=_describe_foreign_sql(exc), rejection=exc)
    except (errors.AccessDenied, errors.StoreUnavailable) as exc:
        reason = f"PostgreSQL could not check the statement ({exc.cause})"
        return _Choice(
            QueryEngine.DUCKDB, reason, unlisted=f"{reason}, so DuckDB's result may differ from PostgreSQL's."
        )


def _refuse_side_effects(analysis: Analysis) -> None:
    if names := analysis.list_volatile_functions():
        cause = f"the function {names[0]} is declared VOLATILE, so it may have side effects in your database"
        raise BadQuery("query", "SQL", cause, "To call it anyway, in a read-only transaction, add `--engine postgres`.")


def _translate(analysis: Analysis, warnings: Sequence[str]) -> _Choice:
    try:
        with analysis.read_tree() as (query, catalog):
            translation = translate_statement(query, catalog)
    except Unlisted as unlisted:
        return _Choice(QueryEngine.POSTGRES, f"{unlisted} is not known to give the same result in DuckDB")
    except BadQuery:
        # The statement may never evaluate the expression, as in a CASE.
        return _Choice(QueryEngine.POSTGRES, "a constant expression fails")
    reason = "everything in the statement is known to give PostgreSQL's result"
    if step := translation.last_step:
        reason = f"it computes the groups exactly, and leaves {step.reason} to PostgreSQL"
    return _Choice(QueryEngine.DUCKDB, reason, translation, analysis.columns, warnings)


def _run_translation(
    stores: Stores, choice: _Choice, mode: ExplainMode | None, options: QueryOptions, spool: ResultSpool | None
) -> Answer:
    """Run a translated statement. Raises BadQuery, without a warning, if PostgreSQL must run it instead."""
    assert choice.translation is not None
    step = choice.translation.last_step
    if mode or step:
        spool = None
    warnings = list(choice.warnings)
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
        translation_macros=MACROS,
    )
    if mode:
        rows = _with_reason(rows, choice)
    elif step:
        if rows.num_rows > GROUPS_MAX:
            raise BadQuery("query", "SQL", "there are too many groups for the last step")
        rows = run_last_step(stores.hot, step, rows, choice.columns, options.settings.used)
    else:
        rows = _conform(spool or rows, choice.columns)
    for warning in warnings:
        options.warn(warning)
    return Answer(rows, choice.engine, choice.reason)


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
    stores: Stores, text: str, options: QueryOptions, spool: ResultSpool | None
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
        settings=options.settings,
    )
    return spool or rows


def _with_reason(plan: pa.Table, choice: _Choice) -> pa.Table:
    """Add the reason to the line of an EXPLAIN that names the engine."""
    lines = plan.column(0).to_pylist()
    return pa.table(
        {"QUERY PLAN": [f"{line}: {choice.reason}" if line.startswith("Run in ") else line for line in lines]}
    )


def _rejected_by_both(rejection: BadQuery, duckdb_error: BadQuery) -> BadQuery:
    """Report PostgreSQL's error, and DuckDB's too, because the statement may be meant for either."""
    duckdb_cause = duckdb_error.cause.partition("LINE ")[0].strip()
    return BadQuery(
        "query", "SQL", f"{rejection.cause}. DuckDB cannot run it either ({duckdb_cause})", duckdb_error.hint
    )


def describe_unlisted(stores: Stores, text: str, settings: SqlSettings) -> str:
    """Return a warning if DuckDB is not known to give PostgreSQL's result for a statement as it is written, or ""."""
    _, statement = split_explain(text)
    if _LISTING.match(statement):
        return ""
    redirected, aliases = redirect_qualified_names(statement, postgres_engine.list_tiered_tables(stores))
    return _check_text(stores, redirected, aliases, settings, _USE_AUTO)


def _check_text(
    stores: Stores, statement: str, aliases: Mapping[str, Dataset], settings: SqlSettings, advice: str
) -> str:
    """Return a warning about the statement as it is written, or "". `advice` is added if PostgreSQL could run it."""
    try:
        with analyze_statement(stores, statement, aliases, settings, []) as analysis:
            warning = _check_as_written(analysis, statement)
            return f"{warning} {advice}".strip() if warning and not analysis.find_duckdb_only_source() else warning
    except BadQuery as exc:
        if (without_exact := _EXACT_COLUMN.sub("CAST(NULL AS text)", statement)) != statement:
            return _check_text(stores, without_exact, aliases, settings, "")
        return _describe_foreign_sql(exc)
    except (errors.AccessDenied, errors.StoreUnavailable) as exc:
        return (
            f"PostgreSQL could not check the statement ({exc.cause}), so DuckDB's result may differ from PostgreSQL's."
        )


def _check_as_written(analysis: Analysis, statement: str) -> str:
    try:
        if _SHORT_FLOAT.search(statement):
            raise Unlisted("a cast to `float`")
        with analysis.read_tree() as (query, catalog):
            require_listed_as_written(query, catalog)
    except Unlisted as unlisted:
        return f"The statement contains {unlisted}, which is not known to give PostgreSQL's result in DuckDB."
    return ""


def _describe_foreign_sql(rejection: BadQuery) -> str:
    return (
        f"PostgreSQL does not understand this statement ({rejection.cause}), so it was evaluated by DuckDB's own rules."
    )
