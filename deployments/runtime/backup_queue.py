"""Settings for a dedicated Prefect work queue and worker, so that other flow runs cannot block backups.

The backup deployments of our pools have a work queue of their own. The main worker polls all queues, this one first. A
second worker polls only this queue, so a backup starts even if slow or blocked runs fill the main one.

A container's entry point imports this module, so it imports nothing.
"""

QUEUE = "backups"
FLOWS = "flows.backup."
"""The entrypoint prefixes of the flows that run in the backup queue."""

WORKER_OPTIONS = ("--type", "process", "--work-queue", QUEUE, "--limit", "1")
WORKER_VARIABLES = {"PREFECT_WORKER_QUERY_SECONDS": "20"}  # it is rarely needed, and every poll costs the server CPU
