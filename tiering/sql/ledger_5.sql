-- Version 5 of the ledger: other actors, such as a copy of the database or an edit of the policy.

-- The installation -------------------------------------------------------------------------------------------

-- At most one row. A copy of the database has it too, but is not the database that `claim` names (stores/owner/).
CREATE TABLE IF NOT EXISTS tiering.installation (
    is_only_row     boolean PRIMARY KEY DEFAULT true CHECK (is_only_row),
    installation_id text    NOT NULL,
    claim           jsonb   NOT NULL                      -- as the buckets hold it under _owner/
);

-- Dataset definitions ----------------------------------------------------------------------------------------

-- Scrub and kept objects -------------------------------------------------------------------------------------
