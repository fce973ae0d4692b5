"""Settings for a dedicated Prefect work queue and worker, so that other flow runs cannot block backups.

In Tiering's work pools, the backup deployments have their own work queue. The main worker polls all queues, starting
with the backup queue. A second worker polls only the backup queue, so a backup starts even if slow or blocked runs
occupy the main worker.

This module has no imports, to keep the container entry point that uses it light.
"""

QUEUE = "backups"
FLOWS = "flows.backup."
"""The entrypoint prefixes of the flows that run in the backup queue."""

WORKER_OPTIONS = ("--type", "process", "--work-queue", QUEUE, "--limit", "1")
WORKER_VARIABLES = {"PREFECT_WORKER_QUERY_SECONDS": "20"}  # it is rarely needed, and every poll costs the server CPU
