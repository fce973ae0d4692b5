"""Make all datasets appear in DuckDB's catalog, for statements such as SHOW TABLES.

Normally the catalog contains only the datasets that a statement reads.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from tiering import errors
from tiering.model import Form
from tiering.query.engine import duck_type, quote_identifier, quote_literal
from tiering.query.kinds import scan_class_of
from tiering.query.plan.syntax import Node
from tiering.query.stores import duck
from tiering.stores.opening import Stores


def declare_datasets(
    engine: duck.Connection,
    stores: Stores,
    select: Node,
    fetched_names: Collection[str],
    warn: Callable[[str], None],
    *,
    allows_untiered: bool,
) -> None:
    """Create a placeholder DuckDB view for each dataset that the query has not fetched, so that SHOW TABLES lists it.

    The views have the right columns, but reading rows from them raises an error.
    """
    missing_names = []
    for dataset in stores.policies.datasets:
        is_readable = dataset.is_tiered or (allows_untiered and dataset.hot == "postgresql")
        if dataset.name in fetched_names or dataset.form is Form.FILES or not is_readable:
            continue
        try:
            columns = scan_class_of(dataset).read_columns(stores, dataset, select)
        except errors.NotFound:
            columns = ()
        except errors.SchemaMismatch as exc:
            warn(f"{dataset.name} is not listed: {exc}")
            continue
        if not columns:
            missing_names.append(dataset.name)
            continue
        # `query_table` can reach the view, which must not pass for an empty dataset.
        message = quote_literal(f"to read the rows of {dataset.name}, name it in FROM")
        refusal = f"error({message})::VARCHAR"
        items = ", ".join(f"{refusal}::{duck_type(column)} AS {quote_identifier(column.name)}" for column in columns)
        rows = f"SELECT {items} WHERE {refusal} IS NULL"
        with duck.map_errors("list", dataset.name):
            engine.execute(f"CREATE TEMP VIEW {quote_identifier(dataset.name)} AS {rows}")
    if missing_names:
        warn(
            f"These datasets are not listed, because their tables do not exist: {', '.join(missing_names)}. See "
            "`tiering install`."
        )
