"""A certificate is complete only if the person is gone: types, children, migrations, and rows that are made to stay."""

import hashlib
import json

import pytest
from bson import Binary, DBRef, ObjectId

from tests.suites.twin.subjects import COLD, OBJECT_IDS, UUIDS, WARM, SubjectCollection, SubjectTable
from tests.suites.twin.tenants import YOUNG_DAY, time_of
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.shop import REPLACING
from tiering.erasure.plan import UNTIL_QUERIED
from tiering.sql import LEDGER_VERSION

slow = pytest.mark.slow
ANN = "7000001"
BOB = "7000002"
KEEP_ROWS = """CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
               CREATE TRIGGER keep BEFORE DELETE ON orders FOR EACH ROW EXECUTE FUNCTION keep()"""


@pytest.fixture
def open_table(fresh_settings, tmp_path):
    def create(column_type="bigint", people=(ANN, BOB), **keys):
        site = SubjectTable.create(fresh_settings, tmp_path, column_type, **keys)
        site.fill(people)
        return site

    return create


@pytest.fixture
def collection(fresh_settings, tmp_path):
    site = SubjectCollection.create(fresh_settings, tmp_path)
    yield site
    site.drop_twin()


def assert_erased(site, name, value=None):
    ran = site.erase(name)
    site.delete_from_twin(value or name)
    site.compare()
    assert ran.code == 0, ran
    assert ran.json["found"]


def assert_refused(site, name, cause):
    ran = site.erase(name)
    assert ran.code == 1, ran
    assert cause in ran.json["error"]["cause"]
    assert site.sql("TABLE tiering.erasure") == []


def subject_verdicts(site):
    remarks = site.tiering("doctor", "--json").json["remarks"]
    return {remark["server"]: remark["verdict"] for remark in remarks if remark["topic"] == "subject"}


def outstanding_places(certificate):
    assert not certificate["complete"]
    return [place["place"] for place in certificate["outstanding"]]


@pytest.mark.parametrize(
    ("column_type", "people"),
    [
        ("uuid", [str(uuid).upper() for uuid in UUIDS[:2]]),
        pytest.param("citext", ["user1@example.com", "User1@example.com", "user2@example.com"], marks=slow),
    ],
)
def test_every_equal_spelling_is_erased(open_table, column_type, people):
    site = open_table(column_type, people, subject="person")
    site.spread()
    assert_erased(site, people[0])


@slow
@pytest.mark.parametrize(
    ("field_type", "name", "value"),
    [
        ("text", OBJECT_IDS[0], ObjectId(OBJECT_IDS[0])),
        ("uuid", str(UUIDS[0]), Binary.from_uuid(UUIDS[0])),
        ("long", str(-(2**63)), -(2**63)),
    ],
    ids=["ObjectId", "UUID", "Int64"],
)
def test_documents_are_erased_by_the_type_of_their_value(collection, field_type, name, value):
    collection.declare_field(field_type)
    collection.fill([value, "somebody"])
    collection.spread()
    proof_before = collection.tiering("erase", f"--user={name}", "--verify", "--json").json
    assert_erased(collection, name, value)
    assert {"place": "orders", "text": "a query by person returns 4 rows"} in proof_before["hits"]


@slow
def test_children_that_moved_before_the_subject_was_declared_are_erased(open_table):
    site = open_table(depth=2)
    site.spread()
    site.declare(subject="person")
    s3 = site.s3()
    [key] = site.lake_keys("lake/notes/")
    old_object = {"Bucket": site.setting("lake_bucket"), "Key": key}
    body = s3.get_object(**old_object)["Body"].read()
    assert_erased(site, ANN)

    # The child's object is restored alone, so no parent row leads to it.
    s3.put_object(**old_object, Body=body, Metadata={"sha256": hashlib.sha256(body).hexdigest()})
    site.reconcile()
    site.compare()


@slow
def test_children_are_not_erased_by_a_key_that_two_people_have_used(open_table):
    site = open_table(depth=1)
    site.spread()
    site.declare(subject="person")
    site.sql(f"{REPLACING} INSERT INTO orders VALUES (1, %s, %s)", (BOB, time_of(YOUNG_DAY)))
    assert_refused(site, ANN, "does not show which of them")


@slow
def test_another_shops_order_with_the_same_number_keeps_its_children(fresh_settings, tmp_path):
    site = SubjectTable.configured(without_mongo(fresh_settings), tmp_path)
    site.sql("CREATE SCHEMA twin")
    site.both("""CREATE TABLE orders (id int, shop int, n int, person text, at timestamptz, PRIMARY KEY (shop, n));
                 CREATE TABLE items (id int PRIMARY KEY, shop int, n int,
                                     FOREIGN KEY (shop, n) REFERENCES orders ON DELETE CASCADE);
                 CREATE INDEX ON orders (at); CREATE INDEX ON items (shop, n)""")
    items = {"parent": "orders", "table": "public.items", "key": ["id"]}
    site.install({"table": "public.orders", "key": ["shop", "n"]}, items=items)

    def order(person, day, shop, number):
        row = (next(site.ids), shop, number)
        site.both("INSERT INTO orders VALUES %s; INSERT INTO items VALUES %s", ((*row, person, time_of(day)), row))

    order(ANN, COLD, shop=1, number=1)
    order(BOB, COLD, shop=1, number=2)
    order("carlos", COLD, shop=2, number=2)
    order("carlos", YOUNG_DAY, shop=2, number=3)
    site.move("orders", "hot-to-warm", at=time_of(COLD + 2))
    site.declare(subject="person")
    assert_refused(site, BOB, "does not show which of them")
    assert_erased(site, ANN)

    order(BOB, WARM, shop=2, number=1)
    site.move("orders", "hot-to-warm", at=time_of(WARM + 2))
    reconciled = site.reconcile()
    site.compare()
    assert "cannot be applied to items" in reconciled.out


@slow
def test_our_own_numbers_are_no_traces_of_small_ids(open_table):
    names = ("0", "1", "2", "3", "5", str(LEDGER_VERSION))
    site = open_table(people=(*names, "4"), subject="person")
    site.spread()
    site.sql("ANALYZE")
    certificates = site.erase(*names).json["people"]
    for name in names:
        site.delete_from_twin(name)
    site.compare()
    assert [certificate["proof"]["hits"] for certificate in certificates] == [[]] * len(names)
    assert "an ID that is a number" in certificates[0]["text"].partition("Not covered:")[2]

    site.fill(["4"], [YOUNG_DAY])  # a single row has no statistics
    site.ok("hold", "place", "orders", "--reason", f"the case of {ANN}")
    site.sql("ANALYZE")
    verified = site.tiering("erase", "--user=3", "--user=4", f"--user={ANN}", "--verify", "--json")
    erased, present, named = verified.json["people"]
    assert erased["hits"] == []
    assert {"place": "public.orders.person", "text": "planner statistics"} in present["hits"]
    assert {hit["place"] for hit in named["hits"]} == {"tiering.audit", "tiering.hold"}


@slow
def test_a_renamed_subject_is_refused_until_the_policy_follows(open_table):
    site = open_table("numeric(9, 2)", (ANN, BOB, "NaN"), subject="person", sort=["person"])
    site.spread()
    site.sql("ALTER TABLE orders RENAME person TO customer")
    assert_refused(site, ANN, "person identifies a person, but public.orders has no such column")
    site.entries["orders"] |= {"subject": "customer", "sort": ["customer"]}
    site.set_policy()
    assert_refused(site, ANN, "still called person")
    site.ok("install")
    assert_erased(site, ANN)
    assert_erased(site, "NaN")
    assert subject_verdicts(site) == {"orders": "ok"}
    site.ok("fsck", "--deep", "--at", time_of(COLD + 2))


@pytest.mark.parametrize(
    ("column_type", "subject", "cause"),
    [("bigint", "user_id", "has no such column"), pytest.param("jsonb", "person", "cannot compare", marks=slow)],
)
def test_a_wrong_subject_stops_only_erasures(open_table, column_type, subject, cause):
    site = open_table(column_type)
    installed = site.declare(subject=subject)
    assert_refused(site, ANN, cause)
    assert cause in " ".join(installed.err.split())
    assert subject_verdicts(site) == {"orders": "problem"}
    assert site.tiering("erase", "--user", ANN, "--verify").code == 3
    site.move("orders", "hot-to-warm", at=time_of(COLD + 2))
    assert site.sql("SELECT count(*) FROM tiering.unit") == [(1,)]


@slow
def test_references_are_refused_until_their_id_is_the_subject(collection):
    collection.fill([DBRef("users", ObjectId(text)) for text in OBJECT_IDS[:2]])
    collection.declare_field("text")
    assert_refused(collection, OBJECT_IDS[0], "DBRef")
    collection.path = "person.$id"
    collection.declare_field("text")
    collection.spread()
    assert_erased(collection, OBJECT_IDS[0], ObjectId(OBJECT_IDS[0]))
    collection.reconcile()


@slow
def test_a_cold_value_that_cannot_be_compared_is_not_certified(collection):
    collection.fill([{"number": int(ANN)}], [COLD])
    collection.fill([int(BOB)], [YOUNG_DAY])
    collection.spread()
    collection.declare_field("long")
    certificate = collection.erase(ANN).json
    assert not certificate["complete"]
    assert "cannot be compared in 1 document" in certificate["text"]


@slow
def test_a_subject_that_was_filled_after_the_move_is_outstanding(open_table):
    site = open_table()
    site.spread()
    site.sql("ALTER TABLE orders ADD buyer bigint GENERATED ALWAYS AS (person) STORED")
    site.declare(subject="buyer")
    assert outstanding_places(site.erase(ANN).json) == ["orders"]


@slow
def test_only_another_erasure_completes_one_whose_query_failed(open_table):
    site = open_table(subject="person")
    site.erase(ANN)
    failure = {"store": "dataset", "place": "orders", "text": "a query of it fails", "until": UNTIL_QUERIED}
    edit = json.dumps({"complete": False, "outstanding": [failure]})
    site.sql("UPDATE tiering.erasure SET certificate = certificate || %s::jsonb", (edit,))
    site.reconcile()
    assert outstanding_places(site.last_certificate()) == ["orders"]
    assert site.erase(ANN).json["complete"]


def test_a_row_that_a_trigger_keeps_is_not_certified(open_table):
    site = open_table(subject="person")
    site.sql(KEEP_ROWS)
    ran = site.erase(f"+{ANN}")
    assert ran.code == 3
    assert not ran.json["complete"]
    assert {"place": "orders", "text": "a query by person returns 4 rows"} in ran.json["proof"]["hits"]


@slow
def test_a_row_that_only_a_query_shows_is_not_certified(open_table):
    """No lake file has the ID. Its rows get it as the default of a column that was added later."""
    site = open_table()
    site.move("orders", "hot-to-warm", "warm-to-cold", at=time_of(COLD + 2))
    site.sql("ALTER TABLE orders ADD buyer bigint DEFAULT 7000003")
    site.declare(subject="buyer")
    certificate = site.erase("7000003").json
    assert {"place": "orders", "text": "a query by buyer returns 2 rows"} in certificate["proof"]["hits"]


@slow
@pytest.mark.parametrize("by_flow", [False, True], ids=["command", "flow"])
def test_a_row_that_stays_when_an_erasure_is_applied_again_is_not_certified(open_table, session_prefect, by_flow):
    site = open_table(subject="person")
    site.prefect = session_prefect if by_flow else None
    site.erase(f"+{ANN}")
    site.fill([ANN])
    site.sql(KEEP_ROWS)
    ran = site.reconcile()
    body = site.s3().get_object(Bucket=site.setting("lake_bucket"), Key=max(site.lake_keys("erasure/")))["Body"]
    assert not json.load(body)["complete"]
    assert "is outstanding in public.orders" in ran.out


@slow
def test_binary_and_other_text_forms_are_traces(collection):
    collection.declare_field("text")
    forms = {"binary": Binary.from_uuid(UUIDS[0]), "hex": f"by {UUIDS[0].hex.upper()}", "oid": ObjectId(OBJECT_IDS[0])}
    with collection.mongo() as database:
        for name, value in forms.items():
            database[name].insert_one({"friend": value})
    by_uuid, by_object_id = collection.erase(UUIDS[0], OBJECT_IDS[0]).json["people"]
    assert {hit["place"] for hit in by_uuid["proof"]["hits"]} == {"hot:binary", "hot:hex"}
    assert {hit["place"] for hit in by_object_id["proof"]["hits"]} == {"hot:oid"}


@slow
def test_a_mention_in_another_case_is_a_trace_of_a_caseless_id(open_table):
    site = open_table("citext", ["ann@example.com", "friend of aNn@Example.COM"], subject="person")
    assert {"place": "public.orders", "text": "4 values of column person"} in site.erase("ann@example.com").json[
        "proof"
    ]["hits"]


@slow
def test_the_certificate_says_when_nobody_was_found(open_table):
    site = open_table(subject="person")
    certificate = site.erase("7000009").json
    assert "Nobody" in certificate["text"]
    assert not certificate["found"]
    assert "Nobody" in site.ok("erase", "--user", "7000009", "--dry-run").out


@slow
def test_two_spellings_of_one_person_are_refused(open_table):
    site = open_table(subject="person")
    assert site.erase(ANN, f"0{ANN}").code == 2
    site.compare()


@slow
def test_an_erasure_is_completed_once_the_policy_declares_a_subject_column(open_table):
    site = open_table()
    assert outstanding_places(site.erase(f"0{ANN}").json) == ["(all)"]
    site.declare(subject="user_id")
    assert "cannot be applied to orders" in site.reconcile().out
    site.declare(subject="person")
    site.reconcile()
    site.delete_from_twin(ANN)
    site.compare()
    assert site.last_certificate()["complete"]


@slow
def test_files_with_a_subject_load_with_a_warning_and_are_named_in_the_certificate(open_table):
    site = open_table(subject="person")
    files = {"hot": "s3", "warm": "s3", "prefix": "files/scans/", "time_column": "at", "key": ["at"], "unit": "1d"}
    site.entries["scans"] = {"class": "saas", "subject": "owner", "overrides": {"compression": "never"}, **files}
    assert "files/scans/" in site.declare().err
    assert "file_subject" in site.ok("policies", "lint", "--json").out
    certificate = site.erase(ANN).json
    assert outstanding_places(certificate) == ["scans"]
    assert "files/scans/" in certificate["text"]
    assert site.count("orders", f"person = {ANN}") == 0
    site.reconcile()
    assert not site.last_certificate()["complete"]
