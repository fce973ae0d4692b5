"""SQL that reads a ledger which has not been migrated, or a value that a migration cannot convert.

A standby, a read-only session and the Python client never migrate the ledger, but must still read it.
"""

MOVE_KIND = """CASE
    WHEN transition = 'hot-to-warm' AND target ~ '^[a-z][a-z0-9+-]*://' THEN 'hot-to-cold'
    WHEN transition <> 'delete' THEN transition
    WHEN details -> 'updated_field_ids' -> 0 IS NOT NULL THEN 'update'
    WHEN (details ->> 'reopened_count')::bigint > 0 THEN 'reopen'
    WHEN details ->> 'selected' IS NULL THEN 'convert'
    ELSE 'delete' END"""
"""The column `kind` of `tiering.move` in a ledger before version 8, as that version's migration fills it in."""

HOLD_END = "(to_jsonb(hold) ->> 'end_at')::timestamptz"
"""The column `end_at` of `tiering.hold`, or NULL in a ledger before version 6."""

QUALIFIED_TYPE = """CASE WHEN c.pg_type !~ %(schema)s THEN (
    SELECT nullif(typnamespace::regnamespace::text, 'pg_catalog') || '.' || c.pg_type FROM pg_type
    WHERE oid = to_regtype(c.pg_type)) END"""
"""The recorded type `c.pg_type` with the schema that the search_path gives it, or NULL if it needs none.

Releases up to 0.4.0 left out a schema that was on the search_path. They did so in the footers of lake files too, from
which a new ledger is built. The parameter `schema` is a pattern that matches a type's schema.
"""
