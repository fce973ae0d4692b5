"""Choose dataset names for `tiering init`: `orders` for `public.orders`, and `acme_orders` for `acme.orders`.

Moved rows are stored under their dataset's name, so a later draft must not give that name to another table. Names
therefore depend on neither the order nor the size of tables, and conflicts are resolved with a hash suffix instead of a
counter.
"""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Iterable, Sequence

from tiering.model import Dataset
from tiering.onboarding.plan.candidates import split_words
from tiering.policy.kinds import rules_of
from tiering.policy.parser import NAME_LENGTH_MAX

Source = tuple[str, str]
"""The kind and name of a dataset's source, such as ("table", "public.orders") or ("collection", "orders")."""

UNPREFIXED_SCHEMAS = ("public", "hot")
HASH_LENGTH = 8
STEM_LENGTH_MAX = NAME_LENGTH_MAX - HASH_LENGTH - 1
SHORTENED_SCHEMA_LENGTH_MIN = 15


def datasets_by_source(datasets: Iterable[Dataset]) -> dict[Source, Dataset]:
    """Map each table and collection that a policy uses to its dataset."""
    by_source: dict[Source, Dataset] = {}
    for dataset in datasets:
        sources = [("table", dataset.table), ("collection", dataset.collection)]
        sources += rules_of(dataset).implied_sources(dataset)
        by_source |= {(kind, name): dataset for kind, name in sources if name}
    return by_source


def name_datasets(sources: Iterable[Source], existing_datasets: Sequence[Dataset] = ()) -> dict[Source, str]:
    """Choose a dataset name for each table and collection. Existing datasets keep their names."""
    plain_names = {source: _plain_name(source) for source in sources}
    counts = Counter(plain_names.values())
    taken_names = {dataset.name for dataset in existing_datasets}
    names = {}
    for source, name in plain_names.items():
        # `a.b_c` and `a_b.c` have the same claim to `a_b_c`, so neither gets it.
        is_ambiguous = counts[name] > 1 and source != ("table", f"public.{name}")
        names[source] = _hashed_name(source) if not name or is_ambiguous or name in taken_names else name
    return names | {source: dataset.name for source, dataset in datasets_by_source(existing_datasets).items()}


def _plain_name(source: Source) -> str | None:
    """Return the dataset name without a hash suffix, or None if it is too long or could confuse two tenants."""
    schema, table = _split_source(source)
    name = _join_name(schema, _snake_case(table))
    if schema != _snake_case(schema) or not table.isascii() or len(name) > NAME_LENGTH_MAX:
        return None
    return name


def _hashed_name(source: Source) -> str:
    schema, table = map(_snake_case, _split_source(source))
    schema_length = max(SHORTENED_SCHEMA_LENGTH_MIN, STEM_LENGTH_MAX - len(table) - 1)
    stem = _join_name(schema[:schema_length].rstrip("_"), table)[:STEM_LENGTH_MAX].rstrip("_")
    digest = hashlib.sha256(" ".join(source).encode()).hexdigest()
    return f"{stem}_{digest[:HASH_LENGTH]}"


def _split_source(source: Source) -> tuple[str, str]:
    """Split a table or collection name into (schema, name). The schema is empty if dataset names omit it."""
    kind, name = source
    schema, _, table = name.rpartition(".")
    return ("", table) if kind != "table" or schema in UNPREFIXED_SCHEMAS else (schema, table)


def _snake_case(name: str) -> str:
    return name if re.fullmatch("[a-z0-9][a-z0-9_]*", name) else "_".join(split_words(name))


def _join_name(schema: str, table: str) -> str:
    name = "_".join(filter(None, (schema, table)))
    return name if name[:1].isalpha() else f"data_{name}"
