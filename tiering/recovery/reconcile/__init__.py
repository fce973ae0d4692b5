"""`tiering reconcile`: make Tiering's metadata (the ledger) match the stored data after a restore or a failover.

The data may be in PostgreSQL, in MongoDB, or in Parquet files on S3.

Start with `api.py`. For each dataset, `survey.py` gathers the history and the copies of each time range, and
`recovery/plan/ranges.py` plans its repair. `steps.py` and then `documents.py` or `tables.py` apply the plans, and
`iceberg.py` updates the Iceberg table. `outcome.py` then checks the result, without the planner. Nothing here destroys
data: a copy that is not put back into use is kept for two weeks. docs/runbooks/reconcile.md has the rules.
"""

from tiering.recovery.reconcile.api import run_reconciliation as run_reconciliation
from tiering.recovery.reconcile.unattended import reconcile_after_failover as reconcile_after_failover
