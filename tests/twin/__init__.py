"""The differential test: one random history goes to a tiered dataset and to a plain twin, and every read is compared.

Read operations.py (what can happen), pair.py (how a step is compared) and cases.py (the errors by design).
tables.py and table_reads.py apply a history to a table, documents.py and document_reads.py to a collection.
migrations.py changes the values of a table, and follows the remedies that the product names.
columns.py and fields.py have the values, and how each reader represents them. The runner is that of tests/history.
"""
