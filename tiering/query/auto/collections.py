"""Find out whether a statement reads collections, whose SQL is DuckDB's, or tables, whose SQL is PostgreSQL's."""

from __future__ import annotations

from contextlib import ExitStack

from tiering.model import Form
from tiering.policy import trading_names
from tiering.policy.kinds import row_datasets
from tiering.query.api import MEMORY_LIMIT
from tiering.query.collections import resolve_collections
from tiering.query.engine import open_engine
from tiering.query.parsing import parse_select
from tiering.query.plan.references import find_table_references
from tiering.query.plan.syntax import BadQuery, Node, is_view_reference
from tiering.query.postgres.binding import has_word
from tiering.query.sources import refuse_dataset_without_table
from tiering.query.stores import catalog
from tiering.stores.opening import Stores


def mentions_collection(stores: Stores, statement: str) -> bool:
    """Return whether a word of the statement is the name of a tiered collection. This is cheaper than parsing it."""
    return any(has_word(statement, name) for name in _list_collection_names(stores))


def reads_collections(stores: Stores, statement: str) -> bool:
    """Return whether a statement reads collections and nothing else. One that DuckDB cannot parse reads none.

    Raises:
        BadQuery: It reads a collection and a table, or has a name that could mean either.
    """
    with open_engine(stores, MEMORY_LIMIT, 1) as engine, ExitStack() as stack:
        try:
            select = stack.enter_context(parse_select(engine, statement))
        except BadQuery:
            return False
        references = list(find_table_references(select))
        names = [reference["table_name"] for reference in references]
        unknown = [reference for reference in references if not _is_known(stores, reference)]
        resolve_collections(stores, {"references": unknown}, ())  # this points adopted ones at their views
    tables = []
    for name, reference in zip(names, references, strict=True):
        if reference["table_name"] == name and not _is_collection(stores, reference):
            tables.append(name)
    if tables and len(tables) < len(references):
        cause = f"PostgreSQL cannot read a collection, and DuckDB may not give PostgreSQL's result for {tables[0]}"
        raise BadQuery("query", "SQL", cause, "To run the statement as DuckDB's SQL, add `--engine duckdb`.")
    return len(tables) < len(references)


def _list_collection_names(stores: Stores) -> set[str]:
    names = {dataset.name for dataset in row_datasets(stores.policies) if dataset.form is Form.DOCUMENTS}
    views = {view for view, name in trading_names.QUERY_VIEWS.items() if name in names}
    return names | {view for view in views if not stores.policies.dataset(view)}


def _is_known(stores: Stores, reference: Node) -> bool:
    """Return whether a name means a dataset or one of PostgreSQL's tables, and so cannot mean an adopted collection."""
    if catalog.find_relations(stores.hot, reference["schema_name"], reference["table_name"]):
        return True
    name = reference["table_name"].lower()
    name = trading_names.QUERY_VIEWS.get(name, name)
    if is_view_reference(reference) and any(dataset.name == name for dataset in row_datasets(stores.policies)):
        return True
    refuse_dataset_without_table(stores, reference)
    return False


def _is_collection(stores: Stores, reference: Node) -> bool:
    name = reference["table_name"].lower()
    if not is_view_reference(reference) or name not in _list_collection_names(stores):
        return False
    relations = catalog.find_relations(stores.hot, reference["schema_name"], name)
    if relations and stores.policies.dataset(name):
        cause = f"{name} could mean the table {relations[0].name}, or the collection"
        hint = "For the table, write its name with its schema. For the collection, add `--engine duckdb`."
        raise BadQuery("query", "SQL", cause, hint)
    return not relations
