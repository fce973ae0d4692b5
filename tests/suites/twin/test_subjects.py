"""An erasure takes what `DELETE … WHERE subject = value` takes from the twin, also when it is applied again.

Drawn are the people, their spellings, children, an index, and whether the subject is declared or renamed after a move.
"""

from functools import partial
from itertools import chain
from random import Random

import pytest

from tests.suites.twin.subjects import COLD, COLUMN_PEOPLE, FIELD_PEOPLE, SHAPES, SubjectCollection, SubjectTable
from tests.suites.twin.tenants import YOUNG_DAY
from tests.support.seeds import choose_seed

pytestmark = pytest.mark.slow
HISTORIES = ("declared first", "declared late", "renamed")


def play(site, random, people, history, declare, *, moves_again=True, is_enum=False):
    """Erase all people but one. Each has some IDs and some stored values."""
    if history != "declared late":
        declare()
    values = [None, *chain.from_iterable(stored for _, stored in people)]
    site.fill(values)
    site.spread()
    if history == "declared late":
        declare()
    elif history == "renamed":
        site.rename_subject()
    chosen = random.sample(people, len(people) - 1)
    names = [random.choice(ids) for ids, _ in chosen]
    print(f"{history}; erasing {names} from {site.entries}")

    def compare():
        for name, (ids, stored) in zip(names, chosen, strict=True):
            site.delete_from_twin(name if ids is stored else stored[0])
        site.compare()

    ran = site.erase(*names)
    assert ran.code in (0, 3), ran
    compare()
    for certificate, (ids, _) in zip(ran.json["people"], chosen, strict=True):
        assert certificate["proof"]["queried"] == sorted(site.entries)
        if is_enum:  # the label stays in the type, which the ledger records
            assert {hit["place"] for hit in certificate["proof"]["hits"]} == {"tiering.table_evidence"}
        elif len(ids[0]) > 5:  # the ledger has values such as `0` by chance
            assert certificate["complete"], certificate["text"]

    site.fill(values, (COLD - 1, YOUNG_DAY))  # as the import of an old dump would
    if moves_again:
        site.spread()
    site.reconcile()
    compare()


@pytest.mark.parametrize("column_type", COLUMN_PEOPLE)
def test_a_table_loses_what_its_twin_deletes(column_type, fresh_settings, session_prefect, tmp_path):
    random = Random(f"{column_type} {choose_seed()}")
    site = SubjectTable.create(fresh_settings, tmp_path, column_type, depth=random.choice((0, 0, 1)))
    site.prefect = random.choice((None, session_prefect))
    if random.random() < 0.5:
        site.sql("CREATE INDEX ON orders (person)")
    people = [(literals, literals) for literals in COLUMN_PEOPLE[column_type]]
    declare = partial(site.declare, subject="person")
    play(site, random, people, random.choice(HISTORIES), declare, is_enum=column_type == "staff")


@pytest.mark.parametrize("bson_type", FIELD_PEOPLE)
def test_a_collection_loses_what_its_twin_deletes(bson_type, fresh_settings, session_prefect, tmp_path, request):
    random = Random(f"{bson_type} {choose_seed()}")
    collation = {"locale": "en", "strength": 1} if bson_type == "collated string" else None
    site = SubjectCollection.create(fresh_settings, tmp_path, random.choice(("plain", *SHAPES)), collation)
    request.addfinalizer(site.drop_twin)
    site.prefect = random.choice((None, session_prefect))
    declare = partial(site.declare_field, random.choice(("text", "long", "double", "uuid", "json")))
    # With both a subject and such a collation, a move is quarantined.
    history = "declared late" if collation else random.choice(HISTORIES)
    play(site, random, FIELD_PEOPLE[bson_type], history, declare, moves_again=not collation)
