"""Cross-check an erasure by counting the people's rows that `tiering query` still returns.

The check is independent of the deletion, so that one bug is unlikely to affect both. The deletion finds tables and
files by name, and compares IDs as text. A query finds them through Tiering's metadata, reads files with DuckDB, and
lets PostgreSQL compare IDs in the column's own type.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from tiering.erasure.identities import match_spellings
from tiering.erasure.plan import DataSubject
from tiering.erasure.tables import people_filter
from tiering.model import Form, Kind
from tiering.model.subjects import IdType, SubjectColumn, TypedId, canonical_text
from tiering.query import StoredValue, count_values
from tiering.stores.bson.subjects import identify_value
from tiering.stores.bson.text import parse_json
from tiering.stores.opening import Stores

_ONE_SPELLING = (IdType.TEXT, IdType.INTEGER, IdType.UUID, IdType.BYTES)
"""The ID types for which a query returns each value in exactly one spelling, its normalized text."""


@dataclass
class QueriedRows:
    """The result of the cross-check query: the remaining rows per person.

    `unsupported` counts, by type, the documents whose subject field cannot be compared.
    """

    by_person: Counter[DataSubject] = field(default_factory=Counter)
    unsupported: Counter[str] = field(default_factory=Counter)


def query_people(stores: Stores, column: SubjectColumn, people: Sequence[DataSubject]) -> QueriedRows:
    """Count the rows that a query of all tiers still finds for each person in `column`.

    The errors are the same as for `tiering.query.api.query`.
    """
    result = QueriedRows()
    row_filter = None
    texts = None
    if column.dataset.form is Form.TABLE:
        row_filter = people_filter(stores, column, people)
        if column.id_type in _ONE_SPELLING and not column.collation:
            texts = [text for person in people for text in person.ids_in(column.space)]

    for values in count_values(stores, column.dataset, column.name, row_filter, texts):
        counts: Counter[TypedId] = Counter()
        for value in values:
            counts.update(dict.fromkeys(_identify(column, value), value.row_count))
        result.unsupported.update({text: n for (space, text), n in counts.items() if space == IdType.UNSUPPORTED})

        # An ObjectId's text is also a string, and must count once.
        matches = {(person, typed_id.text): counts[typed_id] for person, typed_id in _find_ids(people, counts)}
        if column.collation:
            spellings = [text for space, text in counts if space == column.space]
            for person, text in match_spellings(stores, column, people, spellings):
                matches[person, text] = counts[TypedId(column.space, text)]
        for (person, _), count in matches.items():
            result.by_person[person] += count
    return result


def _find_ids(people: Sequence[DataSubject], counts: Counter[TypedId]) -> Iterator[tuple[DataSubject, TypedId]]:
    for person in people:
        yield from ((person, typed_id) for typed_id in person.ids if typed_id in counts)


def _identify(column: SubjectColumn, value: StoredValue) -> Iterator[TypedId]:
    if column.dataset.form is Form.TABLE:
        yield TypedId(column.space, canonical_text(column.id_type, value.text) or value.text)
    elif value.kind is Kind.UUID:
        yield TypedId(IdType.UUID, value.text)
    elif value.kind is Kind.FLOAT8:
        yield from identify_value(float(value.text), column.space)
    elif value.kind is Kind.TEXT:
        yield from identify_value(value.text, column.space)
    else:
        yield from identify_value(parse_json(value.text), column.space)
