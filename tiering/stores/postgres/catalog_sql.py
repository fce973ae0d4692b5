"""Fragments of SQL that several queries of PostgreSQL's catalogs share."""

TREE = """WITH RECURSIVE tree (id) AS (SELECT to_regclass(%(table)s)::oid
                                       UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = id)"""
"""An SQL WITH clause that defines `tree`: the OIDs of a table and of all its partitions or chunks."""

COLUMN_NAMES = """ARRAY(SELECT attname::text FROM unnest({}) WITH ORDINALITY u (number, place)
                  JOIN pg_attribute ON attrelid = {} AND attnum = number ORDER BY place)"""
"""An SQL expression for the names of some columns. Fill in an array of their numbers, and their table's OID."""
