"""The data lifecycle: move units between the hot, warm and cold tiers, verify each copy, and expire old data.

The driver of a move is at the top. Read api.py, then steps.py, kinds.py, effects.py and one transition, such as
tables/warm_to_cold.py. The folders hold the rest by subject:

- how every operation that changes rows begins and ends: operations/
- the order of a run, for the flows and `tiering run`: runs/
- what is due: plan/ (pure) and planning/
- the transitions: tables/, rows/, documents/, lake/ and retention/, with their checkpoints/
- superseded copies: sweep/ destroys them, and undo/ brings them back (undo_effects.py)
- the way back to the hot tier: untier/
- what moves cost and save on disk: space/
- other work on cold units: maintenance/ (read_copies.py)
- what moves rely on: schema/, definitions/, integrity/ and compliance/

A table's unit goes from the warm tier to the lake through:

1. `submit_move` in flows/lifecycle.py, which submits the five tasks of tasks/lifecycle.py;
2. `run_step` in steps.py, which leases the moves, checks the high-water marks and runs one step;
3. `kind_of` in kinds.py, which returns the `DatasetKind` of tables, documents or files, with a class per transition;
4. `TableWarmToCold` in tables/warm_to_cold.py, which implements the steps;
5. `write_object` and `publish_object` in lake/lake_file.py, which upload the file and record it in the ledger;
6. `change_files` in tiering/stores/lake/commit.py, which commits to the Iceberg table.

A hot table has one of three layouts (schema/table_layout.py): partitions that tiering manages, the owner's partitions,
or ordinary rows. Each has its own seal (tables/seal.py). A hypertable's chunks leave by tables/chunk_export.py.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
