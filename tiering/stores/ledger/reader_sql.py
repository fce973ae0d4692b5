"""SQL strings for reading Tiering's metadata tables from the Python client and from the `live` views.

These readers run the SQL themselves (the client uses asyncpg), so this module provides strings instead of functions.
`$1`, `$2` and so on are query parameters. The caller replaces each `{}` with a parameter or a quoted literal.
"""

from __future__ import annotations

from tiering.model.trash_name import GIVE_BACK
from tiering.stores.ledger.marks import STATE_QUERY

GIVEN_BACK = f"EXISTS (SELECT FROM tiering.audit WHERE audit_id > {{}} AND action = '{GIVE_BACK}' AND dataset = {{}})"
"""An SQL condition that is true if an undo has returned rows to the hot tier since a given audit record.

A query that was running at that time may have missed those rows.
"""

STORED_UNITS = """SELECT dataset, begin_at, end_at, tier, generation, storage_class FROM tiering.unit
                  WHERE tier <> 'expired' ORDER BY dataset, begin_at"""
"""The query that lists the warm and cold time ranges of all datasets."""

UNITS_OF_RANGE = f"""SELECT {GIVEN_BACK.format("$4", "$1")}, ARRAY(
                         SELECT ROW(begin_at, end_at, tier::text, generation) FROM tiering.unit
                         WHERE dataset = $1 AND tier <> 'expired' AND begin_at < $3 AND end_at > $2
                         ORDER BY begin_at), ARRAY(
                         SELECT ROW(greatest(begins, $2), least(ends, $3), message, hint)
                         FROM tiering.unfinished_ranges($1) WHERE begins < $3 AND ends > $2)"""
"""The query for the warm and cold time ranges of dataset $1 that overlap [$2, $3).

It also returns whether an undo has moved rows back to the hot tier since the audit record $4, and the parts of
the range in which a delete or an undo has not finished, each with a message and a hint.
"""

TABLE_STATE = """(
    SELECT jsonb_build_object(
        'oid', t.oid,
        'file_number', (SELECT max(relfilenode::bigint) FROM pg_class
                        WHERE oid IN (t.oid, (SELECT partdefid FROM pg_partitioned_table WHERE partrelid = t.oid))),
        'versions', (SELECT jsonb_object_agg(attname, concat(attnum, '/', xmin)) FROM pg_attribute
                     WHERE attrelid = t.oid AND attnum > 0))::text
    FROM (SELECT to_regclass({})::oid) t (oid))"""
"""An SQL expression for JSON text that changes when the table `{}` is replaced, rewritten or altered."""

HAS_NEW_MIGRATION = """EXISTS (
    SELECT FROM tiering.table_evidence, CAST({table_state} AS jsonb) AS present WHERE dataset = {dataset} AND (
        nullif(split_part(state #>> '{{facts,identity}}', '.', 2), '') <> present ->> 'oid'
        OR state #> '{{facts,file_number}}' <> present -> 'file_number' AND EXISTS (
            SELECT FROM jsonb_each(state #> '{{facts,columns}}')
            WHERE value -> 'version' <> present -> 'versions' -> (value ->> 'name'))))"""
"""An SQL condition that is true if a table's TABLE_STATE shows that it was replaced, or that a column was rewritten,
since the last command. The live views make this test themselves, but only if the table is in the ledger's database.
"""

HAS_UNIT = """EXISTS (SELECT FROM tiering.unit WHERE dataset = {dataset}
                      AND tier <> 'expired' AND begin_at < $2 AND end_at > $1 AND ({condition}))"""
"""An SQL condition that is true if a warm or cold time range overlaps [$1, $2) and meets `{condition}`."""

UNIT_AGGREGATE = "(SELECT {} FROM tiering.unit WHERE dataset = {})"
"""A template for a subquery that computes an aggregate over a dataset's moved time ranges."""

COLD_UNIT_BOUNDS = """SELECT begin_at AS begins, end_at AS ends FROM tiering.unit
           WHERE dataset = {} AND tier = 'cold' ORDER BY begin_at"""
"""The query for the start and end of a dataset's cold time ranges, oldest first. DESC and LIMIT may be appended."""

CONFLICT_COUNT = "SELECT conflict_count FROM tiering.conflict_check WHERE dataset = $1"
"""The query for how many new documents conflicted with their moved versions at a collection's last check."""

MARK_STATE = f"SELECT ({STATE_QUERY})::text, ARRAY(SELECT token FROM tiering.mark WHERE number = ANY($1::bigint[]))"
"""The query for the state of the counters that detect restores (`MarkState`), and the tokens of the counters in $1."""

_ERASURE_AGE = "extract(epoch FROM now() - coalesce(closed_at, opened_at))::float8"
RECENT_ERASURES = f"SELECT {_ERASURE_AGE}, salt, subject_hash FROM tiering.erasure WHERE {_ERASURE_AGE} <= $1"
"""The query for the erasures of personal data in the last $1 seconds, each with its age."""

RECENT_REMOVALS = """
    SELECT age, m.begin_at, m.end_at, coalesce((
        SELECT min(substring(location FROM '[[:alnum:]_.]+_deleted')) FROM tiering.trash t
        WHERE t.move_id = m.move_id AND reclaimed_at IS NULL AND m.transition = 'delete'), '')
    FROM tiering.move m, LATERAL (SELECT extract(epoch FROM now() - m.changed_at)::float8) a (age)
    WHERE m.dataset = $2 AND transition IN ('hot-to-warm', 'merge', 'delete') AND state <> 'PLANNED' AND age <= $1"""
"""The query for the moves and deletes of dataset $2 in the last $1 seconds.

Each row has the age, the time range and, for a delete, the table that keeps the deleted rows for undo.
"""
