"""The index of moved keys, with which unique indexes and foreign keys also cover the rows that have moved.

Its tables and functions are in sql/moved_keys.sql and sql/key_checks.sql. See docs/decisions/0092-moved-keys.md.
"""
