"""The commands that plan, run, check and undo moves of data between storage tiers."""
