"""A table of prices in every tier, with constraints and a generated column, for the tests of `tiering update`."""

from tests.corrections.notes import COLD, HOT, TODAY, WARM, time_of
from tests.corrections.tiered_notes import PEOPLE, open_notes
from tests.support.stale_reads import query_as_stored
from tiering.cli.output import progress
from tiering.corrections import UndoSelection, UpdateStatement, select_update, undo_selected, update_rows
from tiering.model import Transition

AGES = (HOT, WARM, COLD)
DEFINITION = (
    """{class: user_data, time_column: ts, key: [person, ts], unit: 1d, subject: person, lock: false, late: replace}"""
)
SCRIPT = """
CREATE TABLE public.markets (name text PRIMARY KEY);
INSERT INTO public.markets VALUES ('US'), ('HK');
CREATE TABLE hot.prices (
    person text, ts timestamptz, price numeric(10, 2) NOT NULL CHECK (price >= 1), note varchar(8),
    market text REFERENCES public.markets,
    doubled numeric GENERATED ALWAYS AS (price * 2) STORED CHECK (doubled < 1000),
    PRIMARY KEY (person, ts)
) PARTITION BY RANGE (ts)"""
UNCHANGED = dict.fromkeys(AGES, 100)
HALVED = dict.fromkeys(AGES, 50)


class Interrupted(Exception):  # noqa: N818
    """Stands for the end of the process between two units."""


def fill_prices(notes):
    notes.install(SCRIPT)
    for age in AGES:
        for person in PEOPLE:
            write_price(notes, age, 100, person)
    notes.move(Transition.HOT_TO_WARM)
    notes.move(Transition.WARM_TO_COLD)


def saved_prices(saved_stores):
    def prepare():
        with open_notes(saved_stores.settings, {"prices": DEFINITION}) as notes:
            fill_prices(notes)

    saved_stores.reset(prepare)
    return open_notes(saved_stores.settings, {"prices": DEFINITION})


def write_price(notes, age, price, person="anna", note="first"):
    notes.sql(
        """INSERT INTO hot.prices (person, ts, price, note, market) VALUES (%s, %s, %s, %s, 'US')
           ON CONFLICT (person, ts)
           DO UPDATE SET price = excluded.price, note = excluded.note, market = excluded.market""",
        (person, time_of(age), price, note),
    )


def read_prices(notes, person="anna", column="price"):
    """Return a person's values by age, as all tiers store them, even while an update is unfinished."""
    rows = query_as_stored(notes.stores, f"SELECT ts, {column} FROM {notes.dataset.name} WHERE person = '{person}'")
    values = {(TODAY - at).days: value for at, value in rows}
    assert len(values) == len(rows)
    return values


def select(notes, where="person = 'anna'", reason="a split", rows_max=None, **expressions):
    statement = UpdateStatement(expressions or {"price": "price / 2"}, where, reason)
    return select_update(notes.stores, notes.dataset, statement, TODAY, rows_max)


def apply(notes, selected, progress=lambda unit: None):
    return update_rows(notes.stores, selected, TODAY, "test", progress)


def update(notes, *arguments, **options):
    return apply(notes, select(notes, *arguments, **options))


def interrupt_update(notes, after_age=WARM, **options):
    """Stop an update behind the unit of this age, and return its number. The newest unit comes first."""

    def stop(unit):
        if unit == notes.unit(after_age).name:
            raise Interrupted

    try:
        apply(notes, select(notes, **options), stop)
    except Interrupted:
        return last_number(notes)
    raise AssertionError("the update has finished")


def last_number(notes):
    return notes.sql("SELECT max((details ->> 'update')::int) FROM tiering.audit")[0][0]


def undo(notes, number):
    selection = UndoSelection(None, None, False, None, None, number)
    return undo_selected(notes.stores, selection, TODAY, "test", "", progress)[0]
