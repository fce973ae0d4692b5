"""The first steps of an erasure, so that a test can act before the next one."""

from tests.corrections.notes import TODAY
from tiering.erasure import certificate, lake, rounds
from tiering.erasure.effects import effects_of
from tiering.erasure.identities import locate_people
from tiering.erasure.plan import DataSubject
from tiering.lifecycle.plan.compliance import ErasureRequest, keyed_hash
from tiering.stores.ledger.erasures import list_places

SALT = bytes(range(32))


def request_for(name):
    return ErasureRequest(0, SALT.hex(), keyed_hash(SALT, name), "a request", "test", TODAY, TODAY)


class BegunErasure:
    """An erasure that has found and recorded the people's rows, and has changed none."""

    def __init__(self, notes, *names):
        self.stores = notes.stores
        self.locator = locate_people(self.stores, [DataSubject(name) for name in names], scan_rate=0)
        self.column = self.locator.survey.subjects[notes.dataset.name]
        self.plans = rounds.plan_erasures(self.stores, self.locator)
        self.erasures = {}
        for person, plan in self.plans.items():
            self.erasures[person] = certificate.open_erasure(self.stores, request_for(person.name))
            rounds._record_found_places(self.stores, self.erasures[person], plan)

    def rows_in(self, place):
        found = rounds.all_places(self.plans)
        assert place in {rows.place for rows in found}
        return [rows for rows in found if rows.place == place]

    def erase(self, place, spared_ranges=()):
        places = self.rows_in(place)
        if places[0].store == "lake":
            lake.erase_from_lake(self.stores, self.column, places, self.erasures, "test")
        else:
            effects = effects_of(self.column.dataset)
            effects.erase(self.stores, self.column, places, self.locator, self.erasures, spared_ranges, "test")

    def state_of(self, place):
        (erasure,) = self.erasures.values()
        places = list_places(self.stores.warm, erasure.erasure_id)
        return next(entry["state"] for entry in places if entry["place"] == place)
