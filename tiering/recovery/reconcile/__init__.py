"""`tiering reconcile`: make Tiering's metadata (the ledger) match the stored data after a restore or a failover.

The data may be in PostgreSQL, in MongoDB, or in Parquet files on S3.

Start with `api.py`. For each dataset, `lake.py` compares the metadata with the S3 bucket, `documents.py` or `tables.py`
compares it with the databases, and `iceberg.py` updates the Iceberg table. Nothing here destroys data: a copy that is
not put back into use is kept for two weeks. docs/runbooks/reconcile.md has the rules.
"""

from tiering.recovery.reconcile.api import run_reconciliation as run_reconciliation
from tiering.recovery.reconcile.unattended import reconcile_after_failover as reconcile_after_failover
