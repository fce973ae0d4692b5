"""Move old rows between the hot, warm and cold tiers, verify each copy, and delete rows whose retention has ended.

The code uses these terms:

- A *unit* is the rows of one dataset in one time range, such as January's orders. They are moved together.
- A *move* is one operation on a unit, and a *transition* is a kind of move, such as warm to cold.
- The *ledger* is the set of PostgreSQL tables in which Tiering records moves and the location of each unit.
- The *lake* is the cold tier: Parquet files on S3, organized as Iceberg tables.
- To *seal* a unit is to make its rows read-only, and a *checkpoint* is a data quality check.
- The *trash* holds old copies of moved rows for undo, until the cleanup job (the *sweep*) deletes them.

To learn how a move works, read api.py, steps.py, kinds.py, effects.py and then tables/warm_to_cold.py.
The subpackages are:

- operations/: the locks and safety checks that every operation on rows starts with.
- runs/: the order of work in a Prefect flow run or in `tiering run`.
- plan/ and planning/: deciding which moves are due. plan/ does no I/O, and planning/ collects its input.
- tables/, rows/, documents/, lake/ and retention/: the implementation of each kind of move.
- checkpoints/: the data quality checks.
- sweep/ and undo/: deleting the old copies, or restoring them.
- untier/: moving rows back to the hot tier.
- space/: the disk space that moves need and free.
- maintenance/: other work on Parquet files, such as compaction.
- schema/, definitions/, integrity/ and compliance/: table setup, and protection against policy edits, restores and
  violations of legal holds.

For example, moving a table's rows from the warm tier to S3 passes through:

1. `submit_move` in flows/lifecycle.py, which submits the five Prefect tasks of tasks/lifecycle.py.
2. `run_step` in steps.py, which locks the moves, checks that no database was restored, and runs one step.
3. `kind_of` in kinds.py, which selects the implementation for tables, documents or files.
4. `TableWarmToCold` in tables/warm_to_cold.py, which implements the steps.
5. `write_object` and `publish_object` in lake/lake_file.py, which upload the Parquet file and record it.
6. `change_files` in tiering/stores/lake/commit.py, which commits the file to the Iceberg table.

A hot table may be partitioned by Tiering, partitioned by the application, or not partitioned (see
schema/table_layout.py). Each layout makes rows read-only in its own way (tables/seal.py). TimescaleDB chunks are
exported by tables/chunk_export.py.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
