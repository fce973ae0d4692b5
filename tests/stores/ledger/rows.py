"""Write the ledger's rows directly, for one unit and for its neighbours in time and in another dataset."""

from dataclasses import astuple
from datetime import timedelta

from tests.support.builders import NOW, unit
from tests.support.move_details import move_details
from tiering.model import Tier
from tiering.stores.ledger.records import MoveKind, UnitRecord
from tiering.stores.ledger.takeover import insert_move
from tiering.stores.ledger.units import Ledger

UNIT = unit("2024-01-05", dataset="events")
EARLIER = unit("2024-01-04", dataset="events")
LATER = unit("2024-01-06", dataset="events")
FOREIGN = unit("2024-01-05", dataset="orders")
NEIGHBOURS = (EARLIER, LATER, FOREIGN)
TICK = timedelta(microseconds=1)
FAR_FUTURE = NOW.replace(year=9000)


def file_of(unit):
    return f"s3://bucket/lake/{unit.dataset}/{unit.slug}.parquet"


class SmallLedger(Ledger):
    def add_unit(self, unit=UNIT, tier="cold", *, is_compressed=False):
        record = UnitRecord(unit, Tier(tier), file_of(unit), is_compressed, 10, 100)
        self.database.call(self.put_unit, record)
        return record

    def add_move(self, state="COMMITTED", transition="merge", unit=UNIT, **details):
        move = self.database.call(insert_move, unit, MoveKind(transition), state, "", move_details(**details))
        return self.reread(move)

    def reread(self, move):
        return self.read_move(move.move_id)

    def add_trash(self, origin=UNIT, location="old", *, store="lake", at=NOW, keep_until=None):
        self.database.call(self.put_trash, origin, store, location, 1, at, keep_until)
        (item,) = (item for item in self.trash() if (item.store, item.location) == (store, location))
        return item

    def add_read_copy(self, unit=UNIT):
        statement = "INSERT INTO tiering.rehydrated VALUES (%s, %s, %s, %s, 'warm.copy', 10, 100, %s, %s)"
        self.database.run(statement, *astuple(unit), NOW, NOW)

    def kept_locations(self):
        return [item.location for item in self.trash() if item.keep_until]
