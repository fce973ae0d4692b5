"""Monitor an installation: metrics, alerts, the web pages and `tiering doctor`.

Read `api.py` first, then `polling.py`. The metrics are defined in `plan/metrics.py`, and the alert rules in
`plan/alerts.py`. `plan/causes.py` says which alerts are held back during an outage. `stores/collectors.py` reads the
servers, and the web pages are in `pages/`.

A failure must reach a person once, even when Prefect is down. The monitor therefore reads the state of flow runs and
backups as metrics, and a failure counts until a later run completes. A failure that is repaired within two minutes
sends no notification. Notifications are delivered at least once. The first backups are ordinary flow runs, so that
their failures are noticed too.

Rejected alternatives:
- Prefect automations with notification blocks. They send one message per run, know nothing about quarantined data or
  backup ages, would copy the channels' secrets to a shared server, and stop when that server does.
- Failure hooks in the flows. A killed process runs no hooks, and a late run has no process.
- Running test restores in the process of the background services. That process has neither the worker's scratch space
  nor its mounts, and a failure would leave no flow run to look at.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
