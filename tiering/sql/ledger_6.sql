-- Version 6 of the ledger: a legal hold covers a range of time. Earlier programs would protect only its first unit.

-- Null for a hold on the whole dataset, and for a hold of an earlier release until its range has been recorded.
ALTER TABLE tiering.hold ADD COLUMN IF NOT EXISTS end_at timestamptz;
