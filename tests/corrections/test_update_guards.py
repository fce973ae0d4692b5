"""What keeps an update from changing a row twice, wrongly, or at all. Each test also checks the rows."""

from contextlib import closing
from dataclasses import replace
from datetime import timedelta

import pytest

from tests.corrections.delete_steps import delete_anna
from tests.corrections.notes import COLD, HOT, TODAY, WARM
from tests.corrections.tiered_notes import DAMAGE_STAGE_TABLES
from tests.corrections.tiered_prices import (
    HALVED,
    UNCHANGED,
    apply,
    interrupt_update,
    last_number,
    read_prices,
    saved_prices,
    select,
    undo,
    update,
    write_price,
)
from tests.lifecycle.saved_stores import SavedStores
from tests.support.setups.few_datasets import without_mongo
from tiering import errors
from tiering.corrections.updates.undo import list_updates, undo_update
from tiering.lifecycle import run_sweep
from tiering.model import Span, TenantRetention, Transition


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, without_mongo(module_settings))) as stores:
        yield stores


@pytest.fixture
def prices(saved_stores):
    with saved_prices(saved_stores) as opened:
        yield opened


def count_updates(prices):
    return prices.sql("SELECT count(*) FROM tiering.audit WHERE starts_with(action, 'update')")[0][0]


def test_an_interrupted_update_continues_and_a_finished_one_is_refused(prices):
    number = interrupt_update(prices)
    assert read_prices(prices) == HALVED | {COLD: 100}
    with pytest.raises(errors.AlreadyExists, match=f"update {number} has not finished"):
        update(prices, price="price / 4")

    result = update(prices)

    assert (result.number, result.row_count) == (number, 1)
    with pytest.raises(errors.AlreadyExists, match=f"update {number} has already made the same change"):
        update(prices)
    assert read_prices(prices) == HALVED
    assert read_prices(prices, "bert") == UNCHANGED


@pytest.mark.slow
def test_of_two_equal_updates_that_were_selected_together_one_is_applied(prices):
    first = select(prices)
    second = select(prices)
    apply(prices, first)

    with pytest.raises(errors.AlreadyExists):
        apply(prices, second)

    assert read_prices(prices) == HALVED


@pytest.mark.slow
def test_a_selection_from_before_an_interrupted_run_skips_its_rows(prices):
    selected = select(prices)
    interrupt_update(prices)

    assert apply(prices, selected).row_count == 1
    assert read_prices(prices) == HALVED


@pytest.mark.slow
def test_an_update_does_not_continue_with_other_columns(prices):
    number = interrupt_update(prices)
    prices.sql("ALTER TABLE hot.prices RENAME note TO remark")

    with pytest.raises(errors.AlreadyExists, match="columns have changed"):
        update(prices)

    undo(prices, number)
    assert read_prices(prices) == UNCHANGED
    update(prices)
    assert read_prices(prices) == HALVED


@pytest.mark.slow
def test_the_sweep_keeps_the_trash_of_an_interrupted_update(prices):
    later = TODAY + timedelta(days=5000)
    interrupt_update(prices)
    run_sweep(prices.stores, later, "test")

    number = update(prices).number

    assert read_prices(prices) == HALVED
    run_sweep(prices.stores, later, "test")
    assert not prices.sql("SELECT FROM pg_tables WHERE schemaname = 'tier_trash' AND tablename ~ 'updated$'")
    with pytest.raises(errors.NotFound, match="no old values"):
        undo(prices, number)


@pytest.mark.slow
def test_no_other_update_is_undone_while_one_is_open(prices):
    first = update(prices, note="'second'").number
    interrupt_update(prices)

    with pytest.raises(errors.AlreadyExists, match="has not finished"):
        undo(prices, first)

    update(prices)
    assert read_prices(prices) == HALVED


@pytest.mark.parametrize("age", [WARM, pytest.param(COLD, marks=pytest.mark.slow)])
def test_a_damaged_copy_does_not_replace_the_unit(prices, age):
    selected = select(prices, f"person = 'anna' AND ts::date = '{prices.unit(age).begin:%F}'")
    prices.sql(DAMAGE_STAGE_TABLES)

    with pytest.raises(errors.FingerprintMismatch, match="note"):
        apply(prices, selected)

    assert read_prices(prices) == UNCHANGED
    assert set(read_prices(prices, column="note").values()) == {"first"}


@pytest.mark.slow
@pytest.mark.parametrize("age", [WARM, COLD])
def test_a_copy_that_lacks_the_new_value_does_not_replace_the_unit(prices, age):
    selected = select(prices, f"person = 'anna' AND ts::date = '{prices.unit(age).begin:%F}'")
    prices.sql(DAMAGE_STAGE_TABLES.replace("NEW.note := 'damaged'", "NEW.price := 100"))

    with pytest.raises(errors.FingerprintMismatch, match="price"):
        apply(prices, selected)

    assert read_prices(prices, column="doubled::int") == dict.fromkeys(UNCHANGED, 200)


@pytest.mark.slow
def test_a_rewrite_does_not_hide_a_lost_row(prices):
    prices.lose_warm_row()

    update(prices)

    assert prices.record(WARM).row_count == 3


def test_a_hold_refuses_the_whole_update(prices):
    selected = select(prices)
    prices.hold(COLD)

    with pytest.raises(errors.HeldError, match="Nothing was updated"):
        select(prices)
    with pytest.raises(errors.HeldError):
        apply(prices, selected)

    assert read_prices(prices) == UNCHANGED


@pytest.mark.slow
def test_a_hold_that_is_placed_meanwhile_protects_its_unit_from_an_update_and_an_undo(prices):
    def hold_all_but_the_hot_unit(unit):
        prices.hold(WARM)

    with pytest.raises(errors.HeldError):
        apply(prices, select(prices), hold_all_but_the_hot_unit)
    prices.hold(HOT)
    (entry,) = undo(prices, last_number(prices))

    assert "legal hold" in entry.refusal
    assert read_prices(prices) == UNCHANGED | {HOT: 50}


@pytest.mark.slow
def test_a_copy_without_a_selected_row_is_not_rewritten(prices):
    assert update(prices, "person = 'nobody'").number is None
    write_price(prices, WARM, 100, note="late")
    selected = select(prices)
    delete_anna(prices, COLD)
    records = [prices.record(WARM), prices.record(COLD)]

    apply(prices, selected)

    assert [prices.record(WARM), prices.record(COLD)] == records
    assert read_prices(prices) == {HOT: 50, WARM: 50}


REFUSED_STATEMENTS = [
    ({"person": "'x'"}, "true", "person is the subject"),
    ({"ts": "ts + '1 hour'"}, "true", "ts is the time"),
    ({"cost": "1"}, "true", "no column cost"),
    ({"doubled": "1"}, "true", "no column doubled that can be set"),
    ({"price": "random() + 1"}, "true", r"random\(\) may have another value"),
    ({"note": "to_char(now(), 'YY')"}, "true", r"now\(\) may have another value"),
    ({"price": "2"}, "ts < current_date", "the current time, .* may have"),
    ({"price": "2"}, "ts < 'today'", "the current time, .* may have"),
    ({"price": "public.lookup()"}, "true", r"lookup\(\) may have another value"),
    ({"price": "(SELECT max(price) FROM hot.prices)"}, "true", "a subquery reads prices"),
    ({"price": "2"}, "person IN (SELECT person FROM live.prices)", "a subquery reads prices"),
    ({"price": "2"}, "person IN (SELECT person FROM hot.prices_late)", "a subquery reads prices_late"),
    ({"note": "left(prices::text, 3)"}, "true", "a whole row"),
    ({"price": "max(price)"}, "true", "aggregate functions are not allowed"),
    ({"price": "2), note = ('x'"}, "true", "syntax error"),
    ({"price": "2"}, "false) OR (true", "syntax error"),
    ({"price": "note"}, "true", "is of type numeric"),
    ({"price": "2"}, " ", "no condition"),
    ({"price": "1 / (extract(month FROM ts) - 2)"}, "true", "division by zero"),
    ({"price": "1e9"}, "true", "overflow"),
    ({"price": "nullif(extract(month FROM ts), 2)"}, "true", "the NOT NULL constraint of price"),
    ({"price": "extract(month FROM ts) - 2"}, "true", "the check constraint prices_price_check"),
    ({"price": "1200 / extract(month FROM ts)"}, "true", "the check constraint prices_doubled_check"),
    ({"market": "CASE WHEN ts < '2024-03-01' THEN 'CN' ELSE 'HK' END"}, "true", "the foreign key prices_market_fkey"),
    ({"note": "repeat('x', 11 - extract(month FROM ts)::int)"}, "true", r"character varying\(8\)"),
]
"""The values that fail do so only in the cold unit, which is in February and would be updated last."""


@pytest.mark.slow
def test_a_statement_that_cannot_be_reproduced_is_refused_before_any_write(prices):
    prices.sql("CREATE FUNCTION public.lookup() RETURNS int STABLE LANGUAGE sql AS 'SELECT 5'")
    for expressions, where, cause in REFUSED_STATEMENTS:
        with pytest.raises(errors.PermanentError, match=cause):
            update(prices, where, **expressions)
    with pytest.raises(errors.RowsRefused, match="selects more than the maximum of 2 rows"):
        update(prices, rows_max=2)

    assert count_updates(prices) == 0
    assert read_prices(prices) == UNCHANGED


TOUCH = "CREATE FUNCTION public.touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'"
REFUSED_TABLES = [
    (
        "CREATE TRIGGER touch BEFORE UPDATE OF price ON hot.prices FOR EACH ROW EXECUTE FUNCTION public.touch()",
        "DROP TRIGGER touch ON hot.prices",
        "the trigger touch",
    ),
    (
        "CREATE TRIGGER log AFTER UPDATE ON hot.prices_late EXECUTE FUNCTION public.touch()",
        "ALTER TABLE hot.prices_late DISABLE TRIGGER log",
        "the trigger log",
    ),
    ("CREATE RULE told AS ON UPDATE TO hot.prices DO ALSO NOTIFY x", "DROP RULE told ON hot.prices", "the rule told"),
    ("CREATE UNIQUE INDEX one ON hot.prices (person, ts, price)", "DROP INDEX hot.one", "the index"),
    ("CREATE UNIQUE INDEX one ON hot.prices (person, ts) WHERE doubled > 5", "DROP INDEX hot.one", "the index"),
    (
        "ALTER TABLE hot.prices_late ADD CONSTRAINT cheap CHECK (price < 500)",
        "ALTER TABLE hot.prices_late DROP CONSTRAINT cheap",
        "only some partitions have the constraint cheap",
    ),
    ("CREATE PUBLICATION feed FOR TABLE hot.prices", "DROP PUBLICATION feed", "the publication feed"),
]


@pytest.mark.slow
def test_a_table_whose_behavior_cannot_be_reproduced_is_refused_before_any_write(prices):
    prices.sql(TOUCH)
    for create, remove, cause in REFUSED_TABLES:
        prices.sql(create)
        with pytest.raises(errors.Unsupported, match=cause):
            update(prices)
        prices.sql(remove)
    dataset = prices.dataset
    for other, cause in [
        (replace(dataset, tenant_retention=TenantRetention("price", (("free", Span(days=50)),))), "the tenant"),
        (replace(dataset, key=("price", "ts")), "part of the key"),
        (replace(dataset, append_only=True), "no key"),
        (replace(dataset, parent=dataset), "only together with their parent rows in"),
        (replace(dataset, state="state"), "not a tiered table"),
        (replace(dataset, hot="mongodb"), "not a tiered table"),
    ]:
        with pytest.raises(errors.PermanentError, match=cause):
            update(replace(prices, dataset=other))
    assert count_updates(prices) == 0

    prices.sql("CREATE TRIGGER touch BEFORE UPDATE OF note ON hot.prices FOR EACH ROW EXECUTE FUNCTION public.touch()")
    assert select(prices, "person = 'anna' AND note <> 'today'").rows.summary().row_count == 3


@pytest.mark.slow
def test_a_constraint_holds_for_a_moved_row_that_was_written_after_the_search(prices):
    selected = select(prices)
    write_price(prices, WARM, 1)
    prices.move(Transition.MERGE)

    with pytest.raises(errors.RowsRefused, match="prices_price_check"):
        apply(prices, selected)

    assert read_prices(prices) == {HOT: 50, WARM: 1, COLD: 100}
    write_price(prices, WARM, 8)
    update(prices)
    assert read_prices(prices) == HALVED | {WARM: 4}


@pytest.mark.slow
def test_an_undo_leaves_the_rows_that_were_written_since(prices):
    number = update(prices, "true").number
    write_price(prices, HOT, 50, note="second")
    write_price(prices, COLD, 7)

    entries = undo(prices, number)

    assert read_prices(prices) == {HOT: 50, WARM: 100, COLD: 7}
    assert read_prices(prices, "bert") == UNCHANGED
    assert [(entry.row_count, bool(entry.warning)) for entry in entries] == [(2, True), (3, False), (2, True)]


@pytest.mark.slow
def test_an_update_that_has_failed_in_a_unit_is_undone_and_can_be_repeated(prices):
    selected = select(prices)
    write_price(prices, WARM, 1)
    with pytest.raises(errors.RowsRefused):
        apply(prices, selected)

    entries = undo(prices, last_number(prices))

    assert [(entry.row_count, entry.refusal) for entry in entries] == [(0, ""), (1, "")]
    write_price(prices, WARM, 100)
    update(prices)
    assert read_prices(prices) == HALVED


@pytest.mark.slow
def test_a_row_that_no_longer_satisfies_the_condition_stays(prices):
    selected = select(prices, "person = 'anna' AND price = 100")
    write_price(prices, WARM, 8)
    prices.move(Transition.MERGE)

    number = apply(prices, selected).number

    assert read_prices(prices) == HALVED | {WARM: 8}
    assert [entry.refusal for entry in undo(prices, number)] == [""] * 3


@pytest.mark.slow
def test_an_undo_is_refused_without_the_column_or_the_trash(prices):
    number = update(prices, note="'second'", price="price / 2").number
    [(table,)] = prices.sql("SELECT min(location) FROM tiering.trash WHERE location ~ 'updated$'")
    prices.sql(f"DROP TABLE {table}; ALTER TABLE hot.prices DROP note CASCADE")

    refusals = [entry.refusal for entry in undo(prices, number)]

    assert "repeating this update no longer exist" in refusals[0]
    assert all("was dropped" in refusal for refusal in refusals[1:])
    assert read_prices(prices) == HALVED


@pytest.mark.slow
def test_an_update_is_not_undone_before_a_later_one_of_the_same_rows(prices):
    first = update(prices).number
    update(prices, "person = 'bert'")
    later = update(prices, note="'second'").number

    with pytest.raises(errors.AlreadyExists, match=f"update {later} has changed the same rows"):
        undo(prices, first)

    undo(prices, later)
    undo(prices, first)
    assert (read_prices(prices), read_prices(prices, "bert")) == (UNCHANGED, HALVED)


@pytest.mark.slow
def test_an_interrupted_update_whose_undo_was_refused_does_not_pass_for_done(prices):
    number = interrupt_update(prices)
    entries = [replace(entry, refusal="it has expired since") for entry in list_updates(prices.stores, prices.dataset)]
    undo_update(prices.stores, prices.dataset, entries, TODAY, "test", "")

    with pytest.raises(errors.AlreadyExists, match=f"update {number} is applied only in part"):
        update(prices)

    assert read_prices(prices) == HALVED | {COLD: 100}
    update(prices, "person = 'anna' AND price = 100")
    assert read_prices(prices) == HALVED


@pytest.mark.slow
def test_a_value_that_cannot_be_computed_gets_a_hint_about_set(prices):
    with pytest.raises(errors.PermanentError, match=r"division by zero.*--set"):
        update(prices, price="price / (price - 100)")

    assert read_prices(prices) == UNCHANGED


@pytest.mark.slow
def test_an_update_that_was_undone_in_part_does_not_pass_for_done(prices):
    number = interrupt_update(prices)
    undo_update(prices.stores, prices.dataset, list_updates(prices.stores, prices.dataset)[:1], TODAY, "test", "")

    with pytest.raises(errors.AlreadyExists, match=f"only in part.*undo --update {number}"):
        update(prices)

    undo(prices, number)
    update(prices)
    assert read_prices(prices) == HALVED
