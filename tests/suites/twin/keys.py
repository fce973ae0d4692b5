"""An owner's ordinary table whose time is in a key. Undated keys lie around and within the first unit's range."""

from __future__ import annotations

from datetime import timedelta
from uuid import UUID

from tests.suites.history.world import time_of
from tests.suites.twin.columns import TYPES, literal
from tests.suites.twin.compare import require_same
from tests.suites.twin.existing import ExistingTables
from tests.suites.twin.operations import Read
from tests.suites.twin.tables import TWIN
from tests.support.time_keys import KEY_TYPES, make_key, make_undated_keys, millis_of, policy_keys

TIMES = {time_format: (type_name, policy_keys(time_format)) for time_format, type_name in KEY_TYPES.items()}
UNDATED_SYMBOL = "UU"


class KeyedTables(ExistingTables):
    times = TIMES

    def create(self):
        super().create()
        for key in make_undated_keys(self.setup.time, time_of(0) + timedelta(hours=6)):
            values = ", ".join(map(literal, (UNDATED_SYMBOL, str(key), TYPES[self.setup.key].plain[0], "US")))
            for table in (self.hot, TWIN):
                self.world.execute(f"INSERT INTO {table} (symbol, ts, n, market) VALUES ({values})")

    def step(self, operation):
        super().step(operation)
        if not isinstance(operation, Read):
            select = f"SELECT ts FROM {{}} WHERE symbol = '{UNDATED_SYMBOL}' ORDER BY ts"
            require_same("undated rows have left", *(self.world.fetch(select.format(t)) for t in (self.hot, TWIN)))

    def delete_from_twin(self, begin, end, where, *, is_for_sql):
        """The client's deletion of a time range spares the undated keys."""
        rows = super().delete_from_twin(begin, end, where, is_for_sql=is_for_sql)
        spared_rows = [] if is_for_sql else [row for row in rows if row["text"].startswith(f"({UNDATED_SYMBOL},")]
        self.restore_to_twin(spared_rows)
        return [row for row in rows if row not in spared_rows]

    def _value(self, at):
        """A day's first and last rows have the lowest and the highest key of its unit."""
        return make_key(self.setup.time, at, -1 if at.hour else 0)

    def _bound(self, at):
        at += timedelta(microseconds=999)
        if self.setup.time == "uuid7":
            return f"'{UUID(int=millis_of(at) << 80)}'"
        return repr(make_key(self.setup.time, at))
