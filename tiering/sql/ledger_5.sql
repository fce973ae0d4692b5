-- Version 5 of the ledger: other actors, such as a copy of the database or an edit of the policy.

-- The installation -------------------------------------------------------------------------------------------

-- At most one row. A copy of the database has it too, but is not the database that `claim` names (stores/owner/).
CREATE TABLE IF NOT EXISTS tiering.installation (
    is_only_row     boolean PRIMARY KEY DEFAULT true CHECK (is_only_row),
    installation_id text    NOT NULL,
    claim           jsonb   NOT NULL                      -- as the buckets hold it under _owner/
);
GRANT SELECT ON tiering.installation TO PUBLIC;           -- every role that writes to a bucket checks it

-- Dataset definitions ----------------------------------------------------------------------------------------

-- The keys of a dataset's policy under which its rows moved (model/definition.py). Every client compares its own.
CREATE TABLE IF NOT EXISTS tiering.dataset_definition (
    dataset    text  PRIMARY KEY,
    definition jsonb NOT NULL
);
GRANT SELECT ON tiering.dataset_definition TO PUBLIC;

-- Scrub and kept objects -------------------------------------------------------------------------------------

-- The last time that each lake object was compared with its size and hash in tiering.unit or tiering.joined.
CREATE TABLE IF NOT EXISTS tiering.object_check (
    location    text        PRIMARY KEY,
    checked_at  timestamptz NOT NULL DEFAULT clock_timestamp(),
    repaired_at timestamptz,
    problem     text        NOT NULL                      -- a code of `tiering fsck`; empty if it was intact
);
CREATE INDEX IF NOT EXISTS object_check_damaged ON tiering.object_check (location) WHERE problem <> '';

-- External catalogs ------------------------------------------------------------------------------------------

-- Where `tiering lake register` has put the lake's tables. Each sweep refreshes them.
CREATE TABLE IF NOT EXISTS tiering.lake_registration (
    catalog   text,                                       -- a name in PyIceberg's configuration
    namespace text,
    PRIMARY KEY (catalog, namespace)
);

-- The application's migrations -------------------------------------------------------------------------------

-- Each hot table as it was last seen, and the changes that its moved rows have not followed (model/migration.py).
CREATE TABLE IF NOT EXISTS tiering.table_evidence (
    dataset text   PRIMARY KEY,
    version bigint NOT NULL,
    state   jsonb  NOT NULL,
    sample  jsonb  NOT NULL                               -- times and short hashes of some hot rows
);
GRANT SELECT (dataset, version, state) ON tiering.table_evidence TO PUBLIC;   -- every reader warns of a change

-- The gateway's stubs ----------------------------------------------------------------------------------------

CREATE TABLE IF NOT EXISTS tiering.trimmed_collection (
    namespace       text PRIMARY KEY,
    stubs_uuid      text,                                 -- null once everything was brought back
    complete_uuid   text NOT NULL DEFAULT '',             -- of the collection that `adopt restore` has last built
    forgotten_until timestamptz                           -- tiering.stub may lack the stubs that had ended by then
);

-- What was trimmed when. Documents that are recalled and trimmed again keep their row.
CREATE TABLE IF NOT EXISTS tiering.stub (
    namespace  text        NOT NULL,
    digest     uuid        NOT NULL,
    trimmed_at timestamptz NOT NULL,
    ended_at   timestamptz,
    manifest   bytea       NOT NULL,                      -- masked: it names no person (stubs/plan/manifest.py)
    PRIMARY KEY (namespace, digest)
);

-- Conflicts between hot and moved documents ------------------------------------------------------------------

-- The result of each collection's last check (lifecycle/resolve.py). The documents stay in their tiers.
CREATE TABLE IF NOT EXISTS tiering.conflict_check (
    dataset        text        PRIMARY KEY,
    conflict_count bigint      NOT NULL,
    checked_at     timestamptz NOT NULL
);

-- Hashes of the moved versions that the owner allows a hot document to replace, until it has.
CREATE TABLE IF NOT EXISTS tiering.conflict_resolution (
    dataset text  NOT NULL,
    digest  bytea NOT NULL,
    PRIMARY KEY (dataset, digest)
);
GRANT SELECT ON tiering.conflict_check, tiering.conflict_resolution TO PUBLIC;   -- every reader warns of conflicts

-- Disk space -------------------------------------------------------------------------------------------------

-- Since when due moves have waited for a budget without any progress (lifecycle/space/budget.py).
CREATE TABLE IF NOT EXISTS tiering.budget_wait (
    dataset    text        NOT NULL,
    transition text        NOT NULL,
    since      timestamptz NOT NULL,
    PRIMARY KEY (dataset, transition)
);

-- What `tiering shrink` has returned to the file system.
CREATE TABLE IF NOT EXISTS tiering.returned_space (
    dataset    text   PRIMARY KEY,
    size_bytes bigint NOT NULL
);
GRANT SELECT ON tiering.budget_wait, tiering.returned_space TO PUBLIC;
