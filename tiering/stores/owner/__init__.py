"""Ensure that only one PostgreSQL database, the owner, can change an installation's buckets and MongoDB data.

This keeps a copy of the database, such as a staging server, from damaging production data. A record called the claim
says which database is the owner. It is kept in the database, in each bucket and in MongoDB.

Read `plan.py` (the claim and the rules), then `guard.py` (the check before every write) and `take_over.py`.
`docs/internals/architecture.md#ownership` describes the possible situations.
"""
