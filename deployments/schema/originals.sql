-- The unchanged BSON of another application's MongoDB documents. Of a document's rows, the last one saved counts.
CREATE TABLE IF NOT EXISTS hot.originals (
    namespace text        NOT NULL,                    -- database.collection
    series    text        NOT NULL,                    -- such as a stock code; may be empty
    ts        timestamptz NOT NULL,                    -- the document's own time; 1970-01-01 for current state
    id        text        NOT NULL,                    -- its _id
    version   text        NOT NULL,                    -- a hash or 'deleted'; empty if only the last version is kept
    digest    text,                                    -- the same in that case, or if it came again and has a suffix
    saved_at  timestamptz NOT NULL,
    deleted   boolean     NOT NULL,
    subject   text,                                    -- the person that it is about
    size      integer     NOT NULL,
    vault     text,                                    -- the encrypted backup object that has a confidential document
    document  bytea,                                   -- null if it is deleted or confidential
    PRIMARY KEY (namespace, series, ts, id, version)
) PARTITION BY RANGE (ts);
