"""Work on cold units outside the scheduled moves: compaction, rehydration and backfill."""
