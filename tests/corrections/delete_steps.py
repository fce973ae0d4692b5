"""The first steps of a delete, so that a test can act before the next one."""

from functools import cache, partial

from tests.corrections.notes import TODAY, time_of
from tiering.corrections import api
from tiering.corrections.condition import build_condition
from tiering.lifecycle import CorrectionRequest
from tiering.lifecycle.schema.columns import record_layout


def select_anna(notes, age):
    where = f"person = 'anna' AND ts = '{time_of(age).isoformat()}'"
    condition = build_condition(notes.stores, notes.dataset, where, TODAY)
    return api.select_rows(notes.stores, notes.dataset, condition.find_keys)


def delete_anna(notes, age):
    return api.delete(notes.stores, select_anna(notes, age), TODAY, "test")


def snapshot_anna(notes, age):
    """Return the request and the target of a delete that has passed its first checks and its last query."""
    stores = notes.stores
    selection = select_anna(notes, age)
    read_layout = cache(partial(record_layout, stores))
    request = CorrectionRequest(
        stores, notes.dataset, api.draw_correction_number(stores), TODAY, "test", "", read_layout
    )
    (target,) = api._snapshot_targets(request, selection, selection.keys, is_first=True)
    return request, target
