"""Work out all IDs under which a person's rows are stored, before an erasure searches or changes anything.

Most IDs are derived from the ID that the user gave (see model/subjects.py). Three kinds must be looked up:

- Other spellings that a column's collation treats as equal, such as `Alice` for `alice`.
- The keys of the person's parent rows, if child rows were moved before the policy said which column identifies people.
- The `_id`s of TradingAgents-CN documents that mention the person only in their contents.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from itertools import chain, islice

from tiering import errors
from tiering.erasure import lake, tables
from tiering.erasure.effects import effects_of
from tiering.erasure.locator import RowLocator
from tiering.erasure.plan import SCAN_MEGABYTES_PER_SECOND, DataSubject, KeyedRow, Subjects
from tiering.erasure.stores import lake as erasure_lake
from tiering.hooks.loader import load_platform
from tiering.lifecycle.definitions import require_definition
from tiering.lifecycle.schema import ParentLink, SubjectEffect, SubjectSurvey, list_moved_units, survey_subjects
from tiering.model import Form
from tiering.model.subjects import IdType, SubjectColumn, TypedId, canonical_text, simpler_spellings
from tiering.model.table_time import off_clock
from tiering.policy.trading_names import ORIGINALS
from tiering.stores.opening import Stores

SPELLINGS_AT_ONCE = 5000
_TRACED_SPACES = (IdType.TEXT, IdType.UUID, IdType.OBJECT_ID)
"""The forms of a person's ID that the scan for leftover data always looks for, whatever the column types are."""


def locate_people(
    stores: Stores, people: Sequence[DataSubject], scan_rate: float = SCAN_MEGABYTES_PER_SECOND
) -> RowLocator:
    """Look up all IDs of the people to erase, and return a RowLocator that can find their rows.

    `people` must have no duplicates. Nothing is changed.

    Raises:
        PolicyError, SchemaMismatch: A column that identifies people cannot be searched.
        BadArgument: Two of the IDs are different spellings of the same value.
    """
    require_definitions(stores)
    survey = survey_subjects(stores)
    survey.require_searchable()
    locator = resolve_people(stores, survey, people, scan_rate)
    locator.survey.require_searchable()
    for column in survey.subjects.values():
        _require_distinct(column, locator.people)
    return locator


def require_definitions(stores: Stores) -> None:
    """Raise PolicyError if a dataset with personal data was redefined in the policy file after its rows were moved.

    A dataset has personal data if it declares a `subject`, the column that identifies a person.
    """
    for dataset in stores.policies.datasets:
        if dataset.subject and dataset.form is not Form.FILES:
            require_definition(stores, dataset)


def resolve_people(
    stores: Stores,
    survey: SubjectSurvey,
    people: Sequence[DataSubject],
    scan_rate: float,
    skipped_keys: Collection[str] = (),
) -> RowLocator:
    """Look up the other IDs under which the people's rows are stored, and return a RowLocator with all their IDs.

    Examples are other spellings of an ID and the keys of parent rows. Anything that prevents a complete search for
    these people is added to the locator's `survey.problems`.
    """
    survey = replace(survey, problems=list(survey.problems))
    spaces = set(chain(_TRACED_SPACES, *(column.spaces for column in survey.columns)))
    people = [person.within(spaces) for person in people]
    for column in survey.subjects.values():
        if column.collation:
            people = _add_spellings(stores, column, people, skipped_keys)
    for column in survey.subjects.values():
        if column.dataset.parent and column.unknown_until:
            people = _add_parent_keys(stores, column, RowLocator(people, survey, scan_rate), skipped_keys)
    if ORIGINALS in survey.subjects:
        people = _add_document_ids(stores, survey, survey.subjects[ORIGINALS], people)
    return RowLocator(people, survey, scan_rate)


def _add_document_ids(
    stores: Stores, survey: SubjectSurvey, column: SubjectColumn, people: Sequence[DataSubject]
) -> Sequence[DataSubject]:
    """Extend each person's IDs with the `_id`s of TradingAgents-CN documents whose contents name that person.

    The `id` column is added to `survey` as a second column to search, so these documents are erased like child rows.
    """
    ids = load_platform().list_document_ids(stores, {person.name for person in people})
    if not ids:
        return people
    id_column = replace(column, name="id", trash_names=("id",), is_foreign_key=True)
    survey.links = survey.links | {ORIGINALS: ParentLink(id_column, id_column, is_composite=False)}
    return [person.with_ids(id_column.space, ids.get(person.name, ())) for person in people]


def match_spellings(
    stores: Stores, column: SubjectColumn, people: Sequence[DataSubject], texts: Iterable[str]
) -> list[tuple[DataSubject, str]]:
    """Ask the database which texts equal a person's ID under a column's collation. Return (person, text) pairs."""
    people = [person for person in people if person.ids_in(column.space)]
    names = [person.ids_in(column.space)[0] for person in people]
    matches = []
    pending_texts = iter(texts)
    while names and (batch := list(islice(pending_texts, SPELLINGS_AT_ONCE))):
        pairs = effects_of(column.dataset).find_equal_texts(stores, column, names, batch)
        matches += [(people[position], text) for position, text in pairs]
    return matches


def _add_spellings(
    stores: Stores, column: SubjectColumn, people: Sequence[DataSubject], skipped_keys: Collection[str]
) -> list[DataSubject]:
    """Extend each person's IDs with the spellings that the column's collation treats as equal, such as `ALICE`.

    Besides the stored spellings, common variants are added, so that rows brought back by a restore are recognized.
    """
    named_people = []
    candidates: set[str] = set()
    for person in people:
        names = [canonical_text(column.id_type, name) or name for name in person.ids_in(IdType.TEXT)]
        named_people.append(person.with_ids(column.space, names))
        for name in names:
            candidates |= {name.swapcase(), *simpler_spellings(name)}
    matches = set(match_spellings(stores, column, named_people, candidates))

    def match_stored(subjects: Subjects) -> None:
        texts = (typed_id.text for typed_id, _ in subjects if typed_id.space == column.space)
        matches.update(match_spellings(stores, column, named_people, texts))

    effects_of(column.dataset).visit_subjects(stores, column, match_stored)
    for key in set(lake.object_keys(stores, column.dataset)).difference(skipped_keys):
        with suppress(*lake.UNREADABLE), lake.open_object(stores, stores.objects, key) as file:
            match_stored(erasure_lake.iter_subjects(file, column))
    return _with_ids(named_people, column.space, matches)


def _add_parent_keys(
    stores: Stores, column: SubjectColumn, locator: RowLocator, skipped_keys: Collection[str]
) -> Sequence[DataSubject]:
    """Extend each person's IDs with the keys of their parent rows, to find child rows that have no user ID column.

    If the keys do not identify the person's child rows reliably, add a problem to `locator.survey`.
    """
    child = column.dataset
    survey = locator.survey
    assert child.parent is not None
    assert column.unknown_until is not None
    parent_columns = survey.columns_of(child.parent)
    if not parent_columns:  # the parent has a problem of its own
        return locator.people
    link = survey.links.get(child.name)
    key_column = link.parent_key if link else parent_columns[0]
    own_rows = _read_keys(stores, parent_columns[0], key_column, locator, skipped_keys)
    keys = {(person, key) for person, key, at in own_rows if _may_lack_subject(person, at, column.unknown_until)}
    people = locator.people
    if link:
        # An erasure that is applied again has recognized keys by their hashes. They may be somebody else's by now.
        space = link.foreign_key.space
        keys |= {(person, key) for person in people for key in person.ids_in(space)}
        doubtful_keys = _find_shared_keys(stores, link, keys, own_rows, locator, skipped_keys)
        people = _with_ids([person.without(space) for person in people], space, keys - doubtful_keys)
    else:
        doubtful_keys = keys
    if doubtful_keys and (list_moved_units(stores, child) or stores.ledger.trash(child.name)):
        cause = (
            "some rows were moved before `subject` was declared, and their foreign key does not show which of them "
            "belong to the person"
        )
        remedy = (
            f"Run `tiering untier {child.root.name}`. When the cleanup has deleted the old copies, run the erasure "
            "again."
        )
        survey.report(child, SubjectEffect.REFUSED, cause, remedy)
    return people


def _find_shared_keys(
    stores: Stores,
    link: ParentLink,
    keys: Collection[tuple[DataSubject, str]],
    own_rows: Counter[KeyedRow],
    locator: RowLocator,
    skipped_keys: Collection[str],
) -> set[tuple[DataSubject, str]]:
    """Return those keys of the people's parent rows that another person's row also uses.

    This is possible because the application can reuse a key after the row with that key has been moved.
    """
    if not keys:
        return set()
    column = link.parent_key
    key_owners = _with_ids([person.within(()) for person in locator.people], column.space, keys)
    key_locator = RowLocator(key_owners, locator.survey, locator.scan_rate)
    keyed_rows = _read_keys(stores, column, column, key_locator, skipped_keys)
    # Rows with the same whole key and time are versions of one row.
    other_rows = set(keyed_rows - own_rows) if link.is_composite else keyed_rows.keys() - own_rows.keys()
    # An erasure's `until` is an instant, but its `later` times are on the dataset's wall clock.
    shared_keys = {
        key
        for person, key, at in other_rows
        if person.covers(at) or person.covers(at and off_clock(column.dataset, at))
    }
    return {(person, key) for person, key in keys if key in shared_keys}


def _may_lack_subject(person: DataSubject, at: datetime | None, unknown_until: datetime) -> bool:
    return at is None or (at < unknown_until and person.covers(at))


def _read_keys(
    stores: Stores, column: SubjectColumn, key_column: SubjectColumn, locator: RowLocator, skipped_keys: Collection[str]
) -> Counter[KeyedRow]:
    """Read the key of each row that belongs to the people, in every tier and in the old copies kept for undo."""
    rows = Counter(tables.read_keys(stores, column, key_column, locator))
    matcher = erasure_lake.SubjectMatcher(column, locator.people)
    for key in set(lake.object_keys(stores, column.dataset)).difference(skipped_keys):
        with suppress(*lake.UNREADABLE), lake.open_object(stores, stores.objects, key) as file:
            rows.update(matcher.read_keys(file, key_column))
    return rows


def _with_ids(people: Sequence[DataSubject], space: str, texts: Iterable[tuple[DataSubject, str]]) -> list[DataSubject]:
    by_person: dict[DataSubject, list[str]] = {person: [] for person in people}
    for person, text in texts:
        by_person[person].append(text)
    return [person.with_ids(space, own_texts) for person, own_texts in by_person.items()]


def _require_distinct(column: SubjectColumn, people: Sequence[DataSubject]) -> None:
    """Raise BadArgument if two people's IDs are different spellings of the same value.

    If both were erased, the erasure certificate for the second ID would wrongly say that no data was found.
    """
    numbers: dict[TypedId, int] = {}
    for number, person in enumerate(people, 1):
        # The legacy byte orders of different UUIDs can coincide.
        for typed_id in person.within(set(column.spaces) - {IdType.LEGACY_UUID}).ids:
            if numbers.setdefault(typed_id, number) != number:
                cause = (
                    f"entries {numbers[typed_id]} and {number} in your list of IDs (not counting repeats) are two "
                    f"spellings of the same value of {column.name}"
                )
                raise errors.BadArgument(
                    "erase from", column.dataset.name, cause, "Erase the two IDs in separate runs."
                )
