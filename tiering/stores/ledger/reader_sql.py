"""SQL on the ledger for readers that run it themselves: the client, through asyncpg, and the `live` views.

`$1` is a parameter. In a fragment, the caller replaces each `{}` with a parameter or a quoted literal.
"""

from __future__ import annotations

from tiering.model.trash_name import GIVE_BACK
from tiering.stores.ledger.marks import STATE_QUERY

GIVEN_BACK = f"EXISTS (SELECT FROM tiering.audit WHERE audit_id > {{}} AND action = '{GIVE_BACK}' AND dataset = {{}})"
"""Whether an undo has returned rows to the hot tier since an audit position. A reader may have missed them."""

STORED_UNITS = """SELECT dataset, begin_at, end_at, tier, generation, storage_class FROM tiering.unit
                  WHERE tier <> 'expired' ORDER BY dataset, begin_at"""
"""The warm and cold units of all datasets."""

UNITS_OF_RANGE = f"""SELECT {GIVEN_BACK.format("$4", "$1")}, ARRAY(
                         SELECT ROW(begin_at, end_at, tier::text, generation) FROM tiering.unit
                         WHERE dataset = $1 AND tier <> 'expired' AND begin_at < $3 AND end_at > $2
                         ORDER BY begin_at)"""
"""For dataset $1: `GIVEN_BACK` since position $4, and the warm and cold units that overlap [$2, $3)."""

HAS_UNIT = """EXISTS (SELECT FROM tiering.unit WHERE dataset = {dataset}
                      AND tier <> 'expired' AND begin_at < $2 AND end_at > $1 AND ({condition}))"""
"""Whether a warm or cold unit overlaps [$1, $2) and meets a condition."""

UNIT_AGGREGATE = "(SELECT {} FROM tiering.unit WHERE dataset = {})"
"""An aggregate over the units of a dataset."""

COLD_UNIT_BOUNDS = """SELECT begin_at AS begins, end_at AS ends FROM tiering.unit
           WHERE dataset = {} AND tier = 'cold' ORDER BY begin_at"""
"""The cold units of a dataset, oldest first. DESC and LIMIT may be appended."""

CONFLICT_COUNT = "SELECT conflict_count FROM tiering.conflict_check WHERE dataset = $1"
"""How many conflicts the last check of a collection found."""

MARK_STATE = f"SELECT ({STATE_QUERY})::text, ARRAY(SELECT token FROM tiering.mark WHERE number = ANY($1::bigint[]))"
"""The `MarkState` as JSON, and the tokens of the marks with the numbers $1."""

_ERASURE_AGE = "extract(epoch FROM now() - coalesce(closed_at, opened_at))::float8"
RECENT_ERASURES = f"SELECT {_ERASURE_AGE}, salt, subject_hash FROM tiering.erasure WHERE {_ERASURE_AGE} <= $1"
"""The erasures of the last $1 seconds, each with its age."""

RECENT_REMOVALS = """
    SELECT age, m.begin_at, m.end_at, coalesce((
        SELECT min(substring(location FROM '[[:alnum:]_.]+_deleted')) FROM tiering.trash t
        WHERE t.move_id = m.move_id AND reclaimed_at IS NULL AND m.transition = 'delete'), '')
    FROM tiering.move m, LATERAL (SELECT extract(epoch FROM now() - m.changed_at)::float8) a (age)
    WHERE m.dataset = $2 AND transition IN ('hot-to-warm', 'merge', 'delete') AND state <> 'PLANNED' AND age <= $1"""
"""The moves and deletes of dataset $2 in the last $1 seconds, each with its age and a delete's trash table."""
