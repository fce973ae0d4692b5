"""Processes and database objects that earlier releases left in a `.stack` directory, for `tiering up` to clean up."""

SERVICE_PROCESSES = (
    "postgresql-log",
    "mongodb-log",
    "platform-log",
    "heartbeat",
    "log-gaps",
    "monitor",
    "mirror",
    "gateway",
    "lake-service",
    "housekeeping",
    "policy-watch",
)
"""In the first release, each background service had a process of its own. They may still be running."""

OPLOG_FOLLOWER = "follower"
"""The name of a process that earlier releases used to replicate MongoDB. It may still be running after an upgrade."""

# The first release created Prefect's tables, sequences and types under the role `tiering`.
REASSIGN_TO_PREFECT = """\
DO $$ DECLARE command text; BEGIN
  FOR command IN
    SELECT format('ALTER TABLE %s OWNER TO prefect', oid::regclass) FROM pg_class
    WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'p', 'v', 'm') AND relowner <> 'prefect'::regrole
    UNION ALL SELECT format('ALTER TYPE %s OWNER TO prefect', oid::regtype) FROM pg_type
    WHERE typnamespace = 'public'::regnamespace AND typtype = 'e' AND typowner <> 'prefect'::regrole
  LOOP EXECUTE command; END LOOP;
END $$"""
