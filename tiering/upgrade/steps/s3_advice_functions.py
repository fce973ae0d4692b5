"""Step 3: remove the functions with which releases up to 0.9.0 gave advice or a warning."""

from __future__ import annotations

from tiering.stores.advisory_locks import Lock
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, execute, fetch, take_advisory_lock

# Another role's function is left to that role's next `tiering install`. It is only advice, and must not stop moves.
# Views may depend on live.warn, so it is renamed, and gets its new body when the views are next replaced.
_STATEMENTS = """
    SELECT 'DROP FUNCTION ' || oid::regprocedure FROM pg_proc
    WHERE proname ~ '^run `[a-z -]+` first$' AND pronamespace = to_regnamespace('tiering')
      AND pg_has_role(proowner, 'USAGE')
    UNION ALL
    SELECT 'ALTER FUNCTION live.warn(text, text) RENAME TO refuse_stale' FROM pg_proc
    WHERE oid = to_regprocedure('live.warn(text, text)') AND pg_has_role(proowner, 'USAGE')
      AND to_regproc('live.check_policies') IS NOT NULL AND to_regproc('live.refuse_stale') IS NULL"""


def run(stores: Stores) -> None:
    """Remove those functions from each database."""
    for database in [stores.warm] if stores.is_one_database else [stores.hot, stores.warm]:
        with database.transaction("upgrade", database.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            if fetch(connection, _STATEMENTS):
                take_advisory_lock(connection, Lock.INSTALL)
                for (statement,) in fetch(connection, _STATEMENTS):
                    execute(connection, statement)
