"""Monitor a Tiering installation: collect metrics, send alerts, serve status pages and run `tiering doctor`.

Read `api.py` first, then `polling.py`. The metrics are defined in `plan/metrics.py`, and the alert rules in
`plan/alerts.py`. `plan/causes.py` decides which alerts are delayed during an outage. `stores/collectors.py` reads the
metrics from the servers, and the web pages are in `pages/`.

The goal is that each failure is reported to a person once, even when the Prefect server is down. The monitor therefore
reads the state of flow runs and backups as metrics, and a failed run keeps counting as a failure until a later run
completes. A failure that is repaired within two minutes sends no notification. Notifications are delivered at least
once. An installation's first backups run as ordinary flow runs, so that the monitor notices their failures too.

Rejected alternatives:
- Prefect automations with notification blocks. Automations send one message per run, and know nothing about quarantined
  data or backup ages. They would also copy the notification channels' secrets to a shared Prefect server, and stop when
  that server stops.
- Failure hooks in the flows. A killed process runs no hooks, and a run that is late has no process yet.
- Running test restores in the process of the background services. That process has neither the worker's scratch space
  nor the worker's mounts, and a failure would leave no flow run to inspect.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
