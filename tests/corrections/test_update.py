"""`tiering update` beside writers, moves, migrations, erasures and reconciliations. Kills are in tests/suites/twin."""

import io
import os
import pty
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, redirect_stdout
from contextvars import Context

import psycopg2
import pytest

from tests.corrections.notes import COLD, COMPRESSED, HOT, OLDER, TABLE, WARM, time_of, unit_of
from tests.corrections.stopped_moves import stop_before_commit, stores_of
from tests.corrections.tiered_notes import TieredNotes, open_notes
from tests.corrections.tiered_prices import interrupt_update, select, undo, update
from tests.support.setups.few_datasets import without_mongo
from tests.support.wait import wait_until
from tests.text.outputs import terminal
from tiering import errors
from tiering.cli import commands as cli
from tiering.lifecycle.schema import record_changes
from tiering.model import Transition
from tiering.query.api import query
from tiering.stores.postgres.connection import execute

pytestmark = pytest.mark.slow
on_both_layouts = pytest.mark.parametrize("databases", [1, 2])
MARK = "note = note || '+'"


def mark(site, where, *options):
    return site.ok("update", TABLE, "--set", MARK, "--where", where, "--json", *options).json


def expect_marks(site, is_marked):
    for (person, age), note in site.expected[TABLE].items():
        if is_marked(person, age):
            site.expected[TABLE][person, age] = f"{note}+"


@on_both_layouts
def test_only_the_units_with_a_match_are_rewritten_and_an_undo_restores_them(site):
    site.write(TABLE, [OLDER], ["bert"])
    site.fill(TABLE)
    site.write(TABLE, [WARM, COLD], ["carl"], "late")
    before = dict(site.expected[TABLE])

    preview = mark(site, "person <> 'bert'", "--dry-run")
    site.check(TABLE)
    done = mark(site, "person <> 'bert'", "--reason", "a split")

    counts = [(unit["tier"], unit["row_count"]) for unit in done["units"]]
    assert counts == [("cold", 2), ("warm", 1), ("warm", 2), ("hot", 1)]
    assert preview["units"] == done["units"]
    assert {(value["old"], value["new"]) for value in preview["values"]} == {("first", "first+"), ("late", "late+")}
    assert site.generations(TABLE) == {OLDER: 1, COLD: 2, COMPRESSED: 2, WARM: 2}
    expect_marks(site, lambda person, age: person != "bert")
    site.check(TABLE)
    site.check_stores()
    audit = site.sql("SELECT action, details::text FROM tiering.audit WHERE action ^@ 'update'", database="warm")
    assert {action for action, _ in audit} == {"update-begin", "update", "update-rewrite", "update-done"}
    assert not [details for _, details in audit if "bert" in details or "digest" in details]
    assert all("a split" in details for action, details in audit if action != "update-rewrite")
    listed = site.ok("undo", "--json").json["units"]
    assert [unit["transition"] for unit in listed if unit["unit"] == unit_of(TABLE, COLD)] == ["delete"]
    assert f"update {done['number']}" in site.ok("undo").out

    site.run(TABLE, "merge", "compress")
    site.ok("undo", "--update", done["number"])

    site.expected[TABLE] = before
    site.check(TABLE)
    site.check_stores()
    assert site.tiering("undo", "--update", done["number"]).code == 1
    assert mark(site, "person <> 'bert'", "--reason", "a split")["row_count"] == 6


def run_on_terminal(site, answer, *words):
    """Return the exit code, and what the terminal shows."""
    ours, theirs = pty.openpty()
    os.write(ours, answer)
    stdin = sys.stdin
    try:
        with open(theirs) as sys.stdin, terminal() as written, redirect_stdout(io.StringIO()), site.entered():
            code = cli.run(list(words))
    finally:
        sys.stdin = stdin
        os.close(ours)
    return code, b"".join(written).decode()


def test_a_terminal_is_asked_first(site):
    site.write(TABLE, [HOT])
    words = "update", TABLE, "--set", MARK, "--where", "true"

    code, shown = run_on_terminal(site, b"n\n", *words)

    assert (code, "first+" in shown, "nothing was updated" in shown) == (1, True, True)
    assert site.tiering(*words, "--max-rows", 1).code == 1
    assert site.tiering(*words, "--set", MARK).code == 2
    site.check(TABLE)
    assert run_on_terminal(site, b"y\n", *words)[0] == 0
    expect_marks(site, lambda person, age: True)
    site.check(TABLE)


def test_the_version_that_a_late_row_hides_is_not_evaluated(site):
    site.fill(TABLE, (HOT, WARM))
    site.write(TABLE, [WARM], ["bert"], "7")
    site.run(TABLE, "merge")
    site.write(TABLE, [WARM], ["anna"], "41")
    site.sql("CREATE TABLE public.steps AS SELECT 'anna' AS name, 1 AS step UNION SELECT 'bert', 3")
    step = f"(SELECT step FROM steps WHERE name = {TABLE}.person)"
    where = f"ts = '{time_of(WARM)}' AND person IN (SELECT name FROM steps)"

    site.ok("update", TABLE, "--set", f"note = note::int + {step} -- by person", "--where", where)

    site.expected[TABLE] |= {("anna", WARM): "42", ("bert", WARM): "10"}
    site.check(TABLE)


@on_both_layouts
@pytest.mark.parametrize("transition", [Transition.HOT_TO_WARM, Transition.MERGE, Transition.WARM_TO_COLD])
def test_a_move_that_has_copied_the_old_values_does_not_commit_them(site, transition):
    site.write(TABLE, [HOT, COLD])
    if transition is not Transition.HOT_TO_WARM:
        site.run(TABLE, "hot-to-warm")
    if transition is Transition.MERGE:
        site.write(TABLE, [COLD], ["anna"], "late")
    stop_before_commit(site, TABLE, transition)
    site.write(TABLE, [COLD], ["bert"], "later")

    assert mark(site, "true")["row_count"] == 4

    expect_marks(site, lambda person, age: True)
    site.check(TABLE)
    site.run(TABLE, "hot-to-warm", "merge", "warm-to-cold")
    site.check(TABLE)
    site.check_stores()


def test_a_hot_row_that_is_being_written_is_updated_from_its_new_version(site):
    site.write(TABLE, [HOT], ["anna", "bert", "carl"])
    waiting = "SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query ~ 'FOR NO KEY UPDATE'"
    with closing(psycopg2.connect(site.setting("hot_pg_url"))) as writer, ThreadPoolExecutor(1) as pool:
        execute(writer, f"UPDATE hot.{TABLE} SET note = CASE person WHEN 'anna' THEN 'first!' ELSE 'other' END")
        url = site.setting("hot_pg_url")

        def commit_when_awaited():
            with closing(psycopg2.connect(url)) as watcher:
                watcher.autocommit = True
                wait_until(lambda: execute(watcher, f"{waiting} AND pid <> pg_backend_pid()"))
            writer.commit()

        committed = pool.submit(commit_when_awaited)
        done = mark(site, "note LIKE 'first%'")
        committed.result()

    assert done["row_count"] == 1
    site.expected[TABLE] = {("anna", HOT): "first!+", ("bert", HOT): "other", ("carl", HOT): "other"}
    site.check(TABLE)


def test_a_late_write_can_no_longer_omit_a_column_that_an_update_has_filled(site):
    site.sql(f"ALTER TABLE hot.{TABLE} ADD tag text")
    site.fill(TABLE, (HOT, COLD))
    site.write(TABLE, [COLD], ["bert"], "without a tag")

    site.ok("update", TABLE, "--set", "tag = 'filled'", "--where", "person = 'anna'")

    with pytest.raises(psycopg2.errors.ObjectNotInPrerequisiteState):
        site.write(TABLE, [COLD], ["anna"], "would clear the tag")
    assert site.count(TABLE, "tag = 'filled'") == 2


@on_both_layouts
def test_a_unit_of_many_pieces_is_updated_once(site):
    people = [f"person {number}" for number in range(600)]
    site.write(TABLE, [HOT, WARM, COLD], people)
    site.fill(TABLE, (HOT, WARM, COLD))
    for database in ("hot", "warm"):
        [(name,)] = site.sql("SELECT current_database()", database=database)
        site.sql(f'ALTER DATABASE "{name}" SET tiering.piece_bytes = 8192', database=database)

    done = Context().run(mark, site, "person <> 'bert'")  # with new connections, which have the setting

    assert done["row_count"] == 3 * 601
    expect_marks(site, lambda person, age: person != "bert")
    site.check(TABLE)


def test_an_erasure_also_removes_the_old_values_that_an_update_kept_for_undo(site):
    site.fill(TABLE, (HOT, WARM, COLD))
    site.write(TABLE, [OLDER], ["anna"])
    site.run(TABLE, "hot-to-warm", "warm-to-cold")
    number = mark(site, "true")["number"]
    tables = [table for (table,) in site.sql("SELECT location FROM tiering.trash WHERE location ~ 'updated$'")]
    trashed = " UNION ALL ".join(f"SELECT person FROM {table}" for table in tables)
    assert site.sql(trashed).count(("anna",)) == 4

    site.ok("erase", "--user=anna", "--reason", "a request")

    remaining = [table for table in tables if site.sql("SELECT to_regclass(%s)", (table,))[0][0]]
    assert {row for table in remaining for row in site.sql(f"SELECT person FROM {table}")} == {("bert",)}
    assert "no longer has the other units" in site.ok("undo", "--update", number).err
    site.forget(TABLE, lambda person, age, note: person == "anna")
    site.check(TABLE)


def test_an_interrupted_update_whose_rows_were_erased_blocks_no_other(site):
    site.fill(TABLE, (HOT, WARM))
    with stores_of(site, TABLE) as (stores, dataset):
        interrupt_update(TieredNotes(stores, dataset), after_age=HOT, note="note || '+'")
    site.ok("erase", "--user=anna", "--reason", "a request")

    assert mark(site, "person = 'bert'")["row_count"] == 2


def test_reconcile_reports_a_lost_conversion_as_a_conversion(site):
    site.fill(TABLE, (HOT, COLD))
    site.ok("convert", TABLE, "--set", "note = upper(note)")
    [rewritten] = [key for key in site.lake_keys(f"lake/{TABLE}/") if "-g2-" in key]
    site.destroy_object(rewritten)

    done = site.tiering("reconcile", "--json")

    assert done.code == 3
    assert "values from before conversion" in done.out
    assert "run the delete again" not in done.out


@pytest.mark.parametrize("has_trash", [True, False])
def test_reconcile_repeats_an_update_on_an_older_copy_or_says_that_it_cannot(site, has_trash):
    site.fill(TABLE, (HOT, COLD))
    number = mark(site, "person = 'anna'")["number"]
    [rewritten] = [key for key in site.lake_keys(f"lake/{TABLE}/") if "-g2-" in key]
    site.destroy_object(rewritten)
    if not has_trash:
        for (table,) in site.sql("SELECT location FROM tiering.trash WHERE location LIKE '%updated'"):
            site.sql(f"DROP TABLE {table}")

    done = site.tiering("reconcile", "--json")

    assert done.code == (0 if has_trash else 3)
    assert (f"values from before update {number}" in done.out) is not has_trash
    expect_marks(site, lambda person, age: person == "anna" and (has_trash or age == HOT))
    site.check(TABLE)
    if has_trash:
        site.ok("undo", "--update", number)
        assert site.count(TABLE, "note = 'first'") == 4


VISITS = {TABLE: "{class: user_data, table: public.visits, time_column: ts, key: [id], unit: 1d}"}


def read_notes(notes):
    return [row["note"] for row in query(notes.stores, f"SELECT note FROM {TABLE} ORDER BY id").to_pylist()]


def test_an_update_is_not_taken_for_a_migration_but_the_owners_own_still_is(fresh_settings):
    script = f"""CREATE TABLE public.visits (id int PRIMARY KEY, person text, ts timestamptz, note text);
        CREATE INDEX ON public.visits (ts);
        INSERT INTO public.visits SELECT n, 'anna', '{time_of(0)}'::timestamptz - n / 10 * interval '1 day', n
        FROM generate_series(0, 59) n;
        INSERT INTO public.visits VALUES (100, 'anna', '{time_of(WARM)}', 'moved')"""
    with open_notes(without_mongo(fresh_settings), VISITS) as notes:
        notes.install(script)
        notes.move(Transition.HOT_TO_WARM)

        def find_changes():
            return [change.cause for change in record_changes(notes.stores, notes.dataset)[1].state.changes]

        assert find_changes() == []
        number = interrupt_update(notes, after_age=5, note="note || '+'")
        assert find_changes() == []
        update(notes, note="note || '+'")
        assert find_changes() == []
        assert read_notes(notes) == [*(f"{n}+" for n in range(60)), "moved+"]
        undo(notes, number)
        assert find_changes() == []

        notes.sql("UPDATE public.visits SET note = note || '+'")
        with pytest.raises(errors.IncompatibleColumns, match="was updated throughout the table"):
            update(notes, note="note || '!'")


def test_a_domain_and_a_collation_apply_to_moved_rows(fresh_settings):
    script = f"""CREATE DOMAIN public.short AS text NOT NULL CHECK (length(VALUE) < 7);
        CREATE TABLE public.visits (id int PRIMARY KEY, person text COLLATE "und-x-icu",
                                    ts timestamptz, note public.short);
        CREATE INDEX ON public.visits (ts);
        INSERT INTO public.visits VALUES (1, 'anna', '{time_of(COLD)}', 'first'),
                                         (2, 'anna', '{time_of(WARM)}', 'first'),
                                         (3, 'anna', '{time_of(HOT)}', 'first')"""
    with open_notes(without_mongo(fresh_settings), VISITS) as notes:
        notes.install(script)
        notes.move(Transition.HOT_TO_WARM)
        notes.move(Transition.WARM_TO_COLD)

        number = update(notes, "person < 'B'", note="note || '+'").number

        assert read_notes(notes) == ["first+"] * 3
        with pytest.raises(errors.PermanentError, match="short_check"):
            select(notes, "id = 1", note="note || '+'")
        undo(notes, number)
        assert read_notes(notes) == ["first"] * 3


def test_a_parent_is_updated_without_its_children_and_a_child_is_refused(fresh_settings):
    family = VISITS | {"replies": "{parent: visits, table: public.replies, key: [id]}"}
    script = f"""CREATE TABLE public.visits (id int PRIMARY KEY, person text, ts timestamptz, note text,
                                             follows int REFERENCES public.visits);
        CREATE TABLE public.replies (id int PRIMARY KEY, visit_id int REFERENCES public.visits);
        CREATE INDEX ON public.visits (ts); CREATE INDEX ON public.replies (visit_id);
        INSERT INTO public.visits VALUES (1, 'anna', '{time_of(WARM)}'), (2, 'bert', '{time_of(WARM)}'),
                                         (3, 'anna', '{time_of(HOT)}'), (4, 'bert', '{time_of(HOT)}');
        UPDATE public.visits SET note = 'first'; INSERT INTO public.replies SELECT id, id FROM public.visits"""
    with open_notes(without_mongo(fresh_settings), family) as notes:
        notes.install(script)
        notes.move(Transition.HOT_TO_WARM)

        number = update(notes, note="note || '+'").number

        assert read_notes(notes) == ["first+", "first", "first+", "first"]
        assert query(notes.stores, "SELECT count(*) AS n FROM replies").to_pylist() == [{"n": 4}]
        with pytest.raises(errors.Unsupported, match="only together with their parent rows in visits"):
            select(notes.of("replies"), "true", visit_id="1")
        with pytest.raises(errors.Unsupported, match="visits_follows_fkey cannot be checked"):
            select(notes, follows="1")
        undo(notes, number)
        assert read_notes(notes) == ["first"] * 4


@pytest.mark.parametrize("row", ["1, 'anna', NULL", f"NULL, 'anna', '{time_of(0)}'", f"2, 'anna', '{time_of(0)}'"])
def test_a_row_that_its_key_does_not_identify_is_refused(fresh_settings, row):
    script = f"""CREATE TABLE public.visits (id int PRIMARY KEY, person text, ts timestamptz, note text);
        CREATE INDEX ON public.visits (ts); INSERT INTO public.visits VALUES (2, 'anna', '{time_of(0)}', 'first')"""
    with open_notes(without_mongo(fresh_settings), VISITS) as notes:
        notes.install(script)
        notes.sql("ALTER TABLE public.visits DROP CONSTRAINT visits_pkey, ALTER id DROP NOT NULL")
        notes.sql(f"INSERT INTO public.visits VALUES ({row}, 'first')")

        with pytest.raises(
            errors.Unsupported, match="no time, has NULL in its key, or has the same key as another row"
        ):
            update(notes, note="note || '+'")

        assert notes.sql("SELECT DISTINCT note FROM public.visits") == [("first",)]


@contextmanager
def open_counters(settings):
    """An ordinary table with a cold, a warm and a hot row."""
    script = f"""CREATE DOMAIN public.code AS varchar(3);
        CREATE TABLE public.visits (id int PRIMARY KEY, person text, ts timestamptz, note int,
                                    code public.code, codes varchar(3)[], flags bit(2),
                                    label varchar(3) GENERATED ALWAYS AS ('#' || note::text) STORED);
        CREATE INDEX ON public.visits (ts);
        INSERT INTO public.visits VALUES (1, 'anna', '{time_of(COLD)}', 0), (2, 'anna', '{time_of(WARM)}', 0),
                                         (3, 'anna', '{time_of(HOT)}', 0)"""
    with open_notes(without_mongo(settings), VISITS) as notes:
        notes.install(script)
        notes.move(Transition.HOT_TO_WARM)
        notes.move(Transition.WARM_TO_COLD)
        yield notes


def test_a_row_that_is_in_another_unit_when_the_update_continues_is_not_changed_again(fresh_settings):
    with open_counters(fresh_settings) as notes:
        interrupt_update(notes, HOT, note="note + 1")
        notes.sql("UPDATE visits SET ts = ts + interval '1 day'")

        assert update(notes, note="note + 1").row_count == 2

        assert read_notes(notes) == [1, 1, 1]


def test_lengths_and_unvalidated_checks_are_tried_on_moved_rows_before_any_write(fresh_settings):
    with open_counters(fresh_settings) as notes:
        values = {"code": ("'long'", "'ok '"), "codes": ("ARRAY['long']", "ARRAY['ok']"), "flags": ("B'101'", "B'10'")}
        for name, (wrong, right) in values.items():
            with pytest.raises(errors.RowsRefused, match=f"the type of {name}"):
                select(notes, **{name: f"CASE WHEN id = 1 THEN {wrong} ELSE {right} END"})
            select(notes, **{name: right})
        with pytest.raises(errors.RowsRefused, match="the type of label"):
            select(notes, note="CASE WHEN id = 1 THEN 100 ELSE 10 END")
        select(notes, note="10")
        with pytest.raises(errors.PermanentError, match="the current time"):
            select(notes, "ts < ('now'::text)::timestamptz", note="1")
        notes.sql("ALTER TABLE visits ADD CONSTRAINT recent CHECK (id > 1) NOT VALID")

        with pytest.raises(errors.RowsRefused, match="the check constraint recent"):
            select(notes, note="1")
