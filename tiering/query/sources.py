"""Resolve the table names in a SQL query to tiered datasets, untiered tables or predefined views of trading data."""

from __future__ import annotations

from dataclasses import dataclass

from tiering.lifecycle.definitions import require_definition
from tiering.model import Column, Dataset, Form, Policy, Span
from tiering.policy import trading_names
from tiering.policy.kinds import row_datasets
from tiering.policy.sources import OWN_SCHEMAS
from tiering.query.kinds import scan_class_of
from tiering.query.plan.references import find_table_references, redirect_references
from tiering.query.plan.syntax import ONLY_DATA, BadQuery, Node, is_view_reference, removed_dataset_error
from tiering.query.stores import catalog
from tiering.stores.ledger.definitions import list_removed_datasets
from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True)
class QuerySource:
    """A table that a statement reads, with its columns. An untiered table is modeled as a dataset that never moves."""

    dataset: Dataset
    columns: tuple[Column, ...]


def resolve_sources(stores: Stores, select: Node, *, allows_untiered: bool) -> dict[str, QuerySource]:
    """Resolve a statement's table names to datasets, and rewrite the statement to read their DuckDB views.

    Return the sources by view name. Unknown names are left for DuckDB to report.

    Raises:
        BadQuery: a name is ambiguous, or means a relation that a query may not read.
    """
    datasets = {dataset.name: dataset for dataset in row_datasets(stores.policies)}
    sources: dict[str, QuerySource] = {}
    targets = []
    for reference in find_table_references(select):
        name = reference["table_name"].lower()
        dataset = None if reference["schema_name"] else datasets.get(name)
        if dataset is None and not reference["catalog_name"]:
            dataset = _find_in_postgres(stores, reference, allows_untiered)
        is_trading_view = dataset is None and name in trading_names.QUERY_VIEWS and name not in datasets
        if dataset is None and is_view_reference(reference):
            dataset = datasets.get(trading_names.QUERY_VIEWS[name] if is_trading_view else name)
        if dataset is None:
            refuse_dataset_without_table(stores, reference)
            continue
        if dataset.name not in sources:
            if dataset.is_tiered:
                require_definition(stores, dataset)
            sources[dataset.name] = QuerySource(dataset, scan_class_of(dataset).read_columns(stores, dataset, select))
        if is_trading_view:
            _rename_time_column(reference, sources[dataset.name])
            require_all_bars(stores, name, dataset)
        targets.append((reference, dataset.name))
    redirect_references(select, targets)
    return sources


def refuse_dataset_without_table(stores: Stores, reference: Node) -> None:
    """Raise BadQuery if a name refers to a dataset that cannot be queried, such as a dataset of files.

    DuckDB would only report that the table does not exist.
    """
    dataset = stores.policies.dataset(reference["table_name"].lower())
    if dataset is None or not is_view_reference(reference):
        return
    if dataset.form is Form.FILES:
        hint = f"To see how many files the dataset has and where they are, run `tiering explain {dataset.name}`."
        raise BadQuery("query", "SQL", f"{dataset.name} is a dataset of files, which has no rows", hint)
    if dataset.hot != "postgresql":
        hint = "A query can read only tables and tiered collections. To list them, run the query `SHOW TABLES`."
        raise BadQuery("query", "SQL", f"{dataset.name} stays in {dataset.hot}, and is not tiered", hint)


def require_all_bars(stores: Stores, view: str, dataset: Dataset) -> None:
    """Raise BadQuery if a query reads the view of stock price bars, but the daily bars are in a separate dataset.

    The view cannot include that dataset, because a bar that is in both datasets would appear twice.
    """
    daily = stores.policies.dataset(trading_names.PLATFORM_BARS)
    if dataset.name != trading_names.BARS or daily is None:
        return
    if catalog.may_have_rows(stores.hot, daily.hot_table) or stores.ledger.units(daily.name, fingerprints=False):
        cause = f"{view} would have only the rows of {dataset.name}, and lack the daily bars in {daily.name}"
        hint = f"Read {dataset.name}, {daily.name}, or a UNION of both. Their time column is {dataset.time_column}."
        raise BadQuery("query", "SQL", cause, hint)


def list_removed_tables(stores: Stores) -> dict[str, str]:
    """Map the table of each dataset that has moved rows, but is no longer in the policy, to the dataset's name."""
    with stores.warm.transaction("inspect", "the ledger", read_only=True) as connection:
        removed = list_removed_datasets(connection, {dataset.name for dataset in stores.policies.datasets})
    return {source: name for name, source in removed.items()}


def _rename_time_column(reference: Node, source: QuerySource) -> None:
    names = [column.name for column in source.columns]
    aliases = [*names[: names.index(source.dataset.time_column)], trading_names.VIEW_TIME_COLUMN]
    reference["column_name_alias"] += aliases[len(reference["column_name_alias"]) :]


def _find_in_postgres(stores: Stores, reference: Node, allows_untiered: bool) -> Dataset | None:
    """Look up a table name in the hot database, and return its dataset, or None if there is no such table.

    The hot table of a tiered dataset stands for the rows of all tiers.
    """
    schema = reference["schema_name"]
    name = reference["table_name"]
    datasets = {dataset.hot_table: dataset for dataset in stores.policies.datasets if dataset.hot == "postgresql"}
    for table, dataset in datasets.items():
        if not schema and dataset.name == name.lower():
            schema, name = table.split(".", 1)
    relations = catalog.find_relations(stores.hot, schema, name)
    if not relations:
        return None
    if len(relations) > 1:
        cause = f"{' and '.join(relation.name for relation in relations)} differ only in letter case"
        raise BadQuery("query", "SQL", cause, "DuckDB cannot tell such names apart. Use `--engine postgres`.")
    relation = relations[0]
    tiered_tables = {table for table, dataset in datasets.items() if dataset.is_tiered}
    if relation.name in tiered_tables:
        return datasets[relation.name]
    if not allows_untiered:
        raise BadQuery(
            "query",
            "SQL",
            f"{relation.name} is not tiered",
            "To read a table that is not tiered, use `tiering query SQL`.",
        )
    if relation.name not in datasets and relation.name.partition(".")[0] in ("hot", *OWN_SCHEMAS):
        raise BadQuery("query", "SQL", f"{relation.name} is in one of Tiering's internal schemas", ONLY_DATA)
    for table in sorted(tiered_tables.intersection(relation.relatives)):
        cause = f"{relation.name} lacks the rows that have been moved out of {table}"
        raise BadQuery(
            "query", "SQL", cause, f"To include the moved rows, read the dataset {datasets[table].name} instead."
        )
    for table, removed_name in list_removed_tables(stores).items():
        if table in relation.relatives:
            raise removed_dataset_error(removed_name)
    if not relation.is_stored:
        hint = "Query the underlying tables directly. A view of a tiered table shows only the hot rows."
        raise BadQuery("query", "SQL", f"{relation.name} is a view or has rows on a foreign server", hint)
    return Dataset(
        name=relation.name.lower(),
        policy=Policy("untiered", None, None, None, None),
        hot="postgresql",
        warm="postgresql",
        time_column=relation.first_column,  # fetched if the statement names no column
        key=(),
        unit=Span(),
        state="declared",
        table=relation.name,
    )
