"""The differential test: one random history goes to a tiered dataset and to a plain twin, and every read is compared.

Read operations.py (what can happen), pair.py (how a step is compared) and cases.py (the errors by design).
tables.py and table_reads.py apply a history to a table, documents.py and document_reads.py to a collection.
migrations.py changes the values of a table, and follows the remedies that the product names.
updates.py has `tiering update`, with kills, concurrent moves, undos, an erasure and restores.
subjects.py has the ID types of an erasure, and tenants.py the retention by tenant.
local_times.py has histories in databases with their own time zone, date style and collation.
columns.py and fields.py have the values, and how each reader represents them. The runner is that of
tests/suites/history.

Tables also get migrations that change values: a replaced column, `USING`, a cast, swapped enum labels, three kinds of
backfill, and `TRUNCATE`. The test runs the remedy that a query then names, if any, and compares all rows. It corrects
moved rows unasked only in these cases, where *recent* rows are those after the newest moved unit:

| Migration | May go unnoticed |
|---|---|
| `TRUNCATE` | Without recent rows |
| `USING`, or a column that is added and filled | With fewer than 3 recent rows |
| `UPDATE` of every row | With fewer than 8, if they are all of one day, or in a dataset without `table:` |

Collections also get default collations, `_id`s of changing number types, and a driver's upserts, rewrites and deletes,
also during moves. The collection may refuse a write to a moved document, and a read may fail while a conflict is open.

An existing table also loses a row that it refers to, under `CASCADE`, `SET NULL` or `NO ACTION`. Every history ends
with `tiering untier`, after which the application's table or collection must equal its twin. The `pg_dump` of an
existing table must equal that of one which was never tiered (schemas.py). Such a table is also dropped and created
again. Except in the form `views`, a table's databases have four unusual settings. The twin keeps the defaults,
except for a statement whose meaning depends on the time zone or date style.
"""
